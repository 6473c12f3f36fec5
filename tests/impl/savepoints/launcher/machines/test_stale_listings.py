"""A stale listing of the checkpoint folder gives no machine a right that a fresh one would deny."""

from contextlib import closing

import pytest

from coxless.errors import CheckpointError
from coxless.launcher.failover import witness
from coxless.launcher.failover.paxos import Ballot, Request
from coxless.launcher.failover.terms import Peer, Roster, Term
from coxless.launcher.failover.voter import Standing, Voter
from coxless.storage import disks, files
from coxless.storage.ownership import Owner, write_owner

BOTH = Term("job", "", "", "a", (Peer("a"), Peer("b")), roster=Roster(owner="owner"))


@pytest.fixture
def voter(tmp_path, monkeypatch):
    """Its listings are from before the job has gone on without it, until `monkeypatch.undo()`."""
    write_owner(tmp_path, Owner("owner"))
    with closing(Voter("b", "127.0.0.1", tmp_path, Standing)) as made:
        made.adopt(BOTH)
        made.fence()
        cached = {each: files.names_in(each) for each in (tmp_path, tmp_path / witness.FOLDER)}
        witness.Witness(tmp_path).write(Request(BOTH._replace(number=1, voters=BOTH.voters[:1])))
        monkeypatch.setattr(files, "names_in", cached.get)
        monkeypatch.setattr(disks, "CACHED", 0.0)
        yield made


def test_a_machine_that_was_left_out_does_not_pass_the_fence(voter, monkeypatch):
    with pytest.raises(OSError, match="is stale"):
        voter.fence()
    monkeypatch.undo()
    with pytest.raises(CheckpointError, match="gone on without this machine"):
        voter.fence()


def test_a_ballot_gets_no_promise_and_the_folder_then_counts_as_away(voter, monkeypatch):
    assert voter.witness.answer(Request(BOTH, Ballot(1, "b"))).promised == Ballot()
    with pytest.raises(OSError, match="is stale"):
        voter.witness.answer(Request(BOTH))
    monkeypatch.undo()
    assert voter.witness.answer(Request(BOTH)).term.members == ("a",)


def test_a_lease_that_it_may_hide_does_not_pass_for_missing(voter, monkeypatch):
    with pytest.raises(OSError, match="is stale"):
        voter.witness.leases(BOTH)
    monkeypatch.undo()
    assert voter.witness.leases(BOTH) == []

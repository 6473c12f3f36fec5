"""The checkpoint folder as an acceptor and as a fence."""

import errno
from contextlib import closing
from unittest.mock import Mock

import pytest

from coxless.errors import CheckpointError
from coxless.launcher.failover.candidate import Candidate
from coxless.launcher.failover.paxos import Ballot, Request
from coxless.launcher.failover.terms import WITNESS
from coxless.launcher.failover.voter import Standing, Voter
from coxless.launcher.failover.witness import Witness
from coxless.storage import files
from coxless.storage.ownership import FolderTakenError, JobEndedError, Owner, write_owner
from tests.impl.savepoints.launcher.machines.test_elections import crew, peers, survey, term
from tests.project.tiers.polling import until

FIRST = term(folder=True)
WITHOUT_A = FIRST._replace(number=1, host="b", voters=peers("bc"))


@pytest.fixture
def witness(tmp_path):
    write_owner(tmp_path, Owner("job"))
    return Witness(tmp_path)


def test_a_write_does_not_count_if_the_job_goes_on_without_its_machine_meanwhile(folder, save):
    folder.job = "job"
    folder.take()
    with closing(Voter("a", "127.0.0.1", folder.path, Standing)) as voter:
        voter.adopt(FIRST)
        folder.fence = voter.fence
        save(folder, 1)
        with pytest.raises(CheckpointError, match="gone on without this machine"):
            save(folder, 2, progress=lambda: Witness(folder.path).answer(Request(WITHOUT_A)))
        assert voter.term == WITHOUT_A
    assert [each.name for each in folder.path.glob("savepoint-*")] == ["savepoint-000000001"]


@pytest.mark.parametrize(
    ("owner", "error"), [(Owner("job", ended=True), JobEndedError), (Owner("x"), FolderTakenError)]
)
def test_the_folder_gives_no_vote_to_a_job_that_has_ended_or_lost_it(witness, tmp_path, owner, error):
    witness.answer(Request(FIRST))
    assert witness.latest() == FIRST
    write_owner(tmp_path, owner)
    with pytest.raises(error):
        witness.answer(Request(FIRST, Ballot(1, "a")))
    assert witness.latest() is None


def test_old_terms_are_pruned_and_a_machine_that_knows_only_those_learns_the_latest(witness, tmp_path):
    for number in range(10):
        witness.answer(Request(FIRST._replace(number=number)))
    assert len(list(tmp_path.glob(".terms/*.json"))) == 2
    assert witness.answer(Request(FIRST, Ballot(1, "a"))).term.number == 9


def test_a_full_disk_still_takes_a_ballot(witness, tmp_path, monkeypatch):
    def used():
        return sum(each.stat().st_size for each in (tmp_path / ".terms").iterdir())

    def put_if_it_fits(place, name, content):
        if used() + len(content) > capacity:
            raise OSError(errno.ENOSPC, "No space left on device")
        put(place, name, content)

    witness.answer(Request(FIRST))
    capacity, put = used(), files.put
    monkeypatch.setattr(files, "put", put_if_it_fits)
    assert witness.answer(Request(FIRST, Ballot(1, "b"), WITHOUT_A)).value == WITHOUT_A


def test_each_forced_term_gets_a_position_of_its_own_which_the_folder_records(tmp_path):
    def forced(folder):
        old = term(least=3, folder=True)
        folder.mkdir()
        write_owner(folder, Owner("job"))
        with closing(Voter("a", "127.0.0.1", folder, Standing)) as voter:
            voter.adopt(old)
            voter.ask = Mock(side_effect=ConnectionRefusedError)
            candidate = Candidate(voter)
            until(lambda: WITNESS in (poll := candidate.survey(old)).answers and poll.is_settled)
            candidate.campaign(survey(old, "a", crew=crew(old, "axy")))
            voter.fence()
            assert Witness(folder).latest() == voter.term != old
            return voter.term.position

    assert forced(tmp_path / "one") != forced(tmp_path / "other")

"""The checkpoint folder's votes, and the leases that it shows."""

import errno
import json
from unittest.mock import Mock

import pytest

from coxless.launcher.failover.paxos import Acceptor, Ballot, Request
from coxless.launcher.failover.witness import LeaseWatch, Witness
from coxless.storage import files
from coxless.storage.ownership import FolderTakenError, Lease, Owner, Stage, write_lease, write_owner
from tests.impl.launcher.failover.site import PEERS, term_of

TERM = term_of(2, "owner")
LEASE = Lease("owner", "", "", "h0", PEERS[0].process, "", "", 7.0, Stage.RUNNING)


def test_the_folder_answers_as_an_acceptor_with_the_votes_of_all_proposers(folder):
    first, second, value = Ballot(1, "m0"), Ballot(1, "m1"), term_of(number=6)
    assert Witness(folder).answer(Request(TERM, first)) == Acceptor(TERM, first)
    Witness(folder).answer(Request(TERM, first, value))
    (folder / ".terms/job5-0-5-9-m1-prepare.json").write_text("[[")
    for ballot in (second, first, Ballot()):
        assert Witness(folder).answer(Request(TERM, ballot)) == Acceptor(TERM, second, first, value)


def test_a_proposer_sees_what_has_changed_during_its_write(folder):
    witness, rival = Witness(folder), Request(TERM, Ballot(2, "m1"))
    witness.write = lambda _: Witness(folder).write(rival)
    assert witness.answer(Request(TERM, Ballot(1, "m0"))).promised == rival.ballot
    witness.write = lambda _: write_owner(folder, Owner("other"))
    with pytest.raises(FolderTakenError):
        witness.answer(rival)


def test_a_folder_of_another_or_an_unknown_owner_gets_no_request(folder):
    for job, error in (("other", FolderTakenError), ("stranger", FolderTakenError), ("", OSError)):
        write_owner(folder, Owner(job))
        with pytest.raises(error):
            Witness(folder).answer(Request(TERM))
    assert not (folder / ".terms").exists()


def test_a_failed_listing_or_read_is_no_vote(folder, monkeypatch):
    for listing in (Mock(side_effect=OSError(errno.EIO, "job5")), lambda _: ["job5-0-6-0--prepare.json"]):
        monkeypatch.setattr(files, "names_in", listing)
        with pytest.raises(OSError, match="job5"):
            Witness(folder).read(TERM)


def test_the_last_two_terms_of_each_job_are_kept(folder):
    witness = Witness(folder)
    for job, owner, number in (("job4", "a", 9), ("job6", "z", 9), ("job3", "a", 0), ("job7", "z", 0)):
        witness.write(Request(term_of(2, owner, job=job, number=number)))
    for forced, number in ((0, 1), (0, 2), (0, 3), (0, 1)):
        witness.write(Request(TERM._replace(forced=forced, number=number)))
    assert sorted(each.name[3:8] for each in folder.glob(".terms/*.json")) == [
        "3-0-0",
        "4-0-9",
        "5-0-2",
        "5-0-3",
        "6-0-9",
        "7-0-0",
    ]
    assert witness.latest().number == 3
    witness.write(Request(forced := TERM._replace(forced=1, number=2)))
    assert witness.read(TERM).term == witness.latest() == forced
    assert (folder / ".terms/reserve").stat().st_size == 65536 + 8 * len(json.dumps(Request(forced)))
    write_owner(folder, Owner("owner", ended=True))
    assert witness.latest() is None


def test_leases_expire_when_no_voter_has_renewed_for_the_longest_timeout(site, clock, folder):
    watch = LeaseWatch()

    def expired(*waits, term=TERM):
        return [clock.sleep(each) or watch.look(Witness(folder), term) or watch.expired == term for each in waits]

    assert expired(0, 9.5, 0.5, 991) == [False, False, True, True]
    write_lease(folder, ".lease-1", LEASE._replace(process=PEERS[1].process, timeout=4.0))
    write_lease(folder, ".lease-9", LEASE._replace(process=PEERS[9].process, timeout=99.0))
    for renewals in (1, 2):
        write_lease(folder, ".lease-0", LEASE._replace(renewals=renewals))
        assert expired(0, 6.5, 0.5) == [False, False, True]
    assert expired(0, 7, term=TERM._replace(number=6)) == [False, True]


def test_an_outage_or_a_slow_read_of_the_folder_restarts_that_time(site, clock):
    def taking(seconds):
        return Mock(leases=lambda _: clock.sleep(seconds) or [LEASE])

    for witness, expired in ((taking(3.5), TERM), (taking(3.75), None), (Mock(leases=Mock(side_effect=OSError)), None)):
        watch = LeaseWatch()
        for _ in range(2):
            watch.look(taking(0), TERM)
            clock.sleep(8)
        for each in (witness, taking(0)):
            watch.look(each, TERM)
            assert watch.expired == expired

"""A job that has ended, or has lost its voters, holds no launcher that has not trained with it."""

import pytest

from coxless.launcher.failover import paxos
from coxless.launcher.failover.paxos import Acceptor, Ballot, Request
from coxless.launcher.failover.terms import WITNESS
from coxless.storage.ownership import JobEndedError, Owner, write_owner
from tests.impl.launcher.failover.site import term_of


def test_the_end_of_one_job_does_not_dismiss_a_launcher_from_the_next(site, tmp_path):
    write_owner(tmp_path, Owner("old", ended=True))
    me = site.voter(5, old := term_of(owner="old"), folder=tmp_path)
    for dismissed in (True, False):
        with pytest.raises(ConnectionError):
            me.call(WITNESS, Request(old))
        assert isinstance(me.dismissal, JobEndedError) is dismissed
        me.adopt(term_of(job="next"))


def test_a_newcomer_finds_a_member_that_the_lost_voters_have_left_out(site, clock, tmp_path):
    write_owner(tmp_path, Owner("job"))
    site.member(4, term_of(2, owner="job"), folder=tmp_path)
    clock.sleep(8)
    assert site.newcomer(5, folder=tmp_path).finds_job()


@pytest.mark.parametrize(
    ("owner", "accepted", "told", "changes"),
    [
        ("", 7, {"number": 6}, True),
        ("job", 7, {"number": 6}, False),
        ("", 0, {"number": 6}, False),
        ("", 7, {}, False),
        ("", 7, {"number": 6, "forced": 7}, False),
        ("", 7, {"number": 6, "job": "other"}, False),
    ],
)
def test_a_vote_for_a_forced_term_excludes_the_terms_of_the_replaced_part(owner, accepted, told, changes):
    term = term_of(4, owner)
    acceptor, theirs = Acceptor(term, value=term._replace(number=6, forced=accepted)), term._replace(**told)
    for request in (Request(theirs), Request(term, Ballot(9, "m0"), theirs)):
        assert paxos.changes_sides(acceptor, request) is changes

"""A job that has ended, or has lost its voters, holds no launcher that has not trained with it."""

import pytest

from coxless.launcher.failover import board, paxos
from coxless.launcher.failover.election import Role
from coxless.launcher.failover.paxos import Acceptor, Ballot, Request
from coxless.launcher.failover.terms import WITNESS
from coxless.storage.ownership import JobEndedError, Owner, write_owner
from tests.impl.launcher.failover.site import FIRST_STORE, PEERS, term_of

TERM = term_of(2)


@pytest.mark.parametrize(
    ("number", "has_trained", "role", "leaves"),
    [
        (5, False, Role.BYSTANDER, True),
        (5, True, Role.BYSTANDER, False),
        (5, False, Role.CANDIDATE, False),
        (1, False, Role.BYSTANDER, False),
    ],
)
def test_only_a_newcomer_gives_up_its_place_when_no_member_answers(site, clock, number, has_trained, role, leaves):
    site.voter(0, TERM, role)
    me = site.member(number, TERM)
    me.has_trained = has_trained
    clock.sleep(9)
    assert not me.is_displaced
    clock.sleep(2)
    assert me.is_displaced is leaves


@pytest.mark.parametrize("is_spare", [False, True])
def test_a_launcher_that_arrives_again_forgets_a_deserted_job_unless_it_is_its_spare(site, clock, is_spare):
    me = site.newcomer(5)
    me.voter.adopt(TERM)
    me.has_arrived, me.is_spare = True, is_spare
    me.arrive()
    clock.sleep(15)
    assert me.voter.term == (TERM if is_spare else None)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_host_that_has_ended_its_job_admits_no_crew(site, clock, has_ended):
    me = site.member(0, TERM)
    if has_ended:
        me.leave(job_goes_on=False)
    crew = board.Application(TERM.job, TERM.roster._replace(digest="new"), ("n5",))
    site.stores[FIRST_STORE] |= {board.CREW: crew, board.PEER.format("n5"): PEERS[5]}
    clock.sleep(3)
    assert (me.last_members, "m5" in me.voter.term.members) == ((TERM.members, False) if has_ended else (None, True))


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


def test_a_launcher_that_founds_a_job_for_the_second_time_draws_another_name(site, clock):
    me = site.newcomer(5)
    me.found(FIRST_STORE, FIRST_STORE)
    me.voter.adopt(first := me.voter.term._replace(number=1))
    other = site.voter(1, TERM)
    site.stores[FIRST_STORE][board.CALLER] = PEERS[1]
    clock.seconds_until(lambda: me.voter.term == TERM)
    other.close()
    clock.seconds_until(lambda: me.is_host)
    assert me.voter.term.job not in (first.job, TERM.job)


def test_the_host_of_a_forced_term_learns_a_later_one_from_the_endpoint(site, clock):
    own = TERM._replace(host="m4", voters=PEERS[4:5], store="127.0.0.5:1", generation=1, forced=3)
    me = site.member(4, own)
    site.publish(later := TERM._replace(generation=1, store="127.0.0.1:1", forced=8))
    clock.sleep(1)
    assert me.voter.term == later

"""One launcher's failover, with a heartbeat timeout of 10 s. The test plays the others."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from coxless.errors import (
    StoreUnreachableError,
)
from coxless.launcher.auth_token import AuthToken, Mismatch, NotAdmittedError, TokenMismatchError
from coxless.launcher.failover import board, candidate, discovery, slowness
from coxless.launcher.failover.election import Role, Wait
from coxless.launcher.failover.fence_rules import Fence
from coxless.launcher.failover.paxos import Request
from coxless.launcher.failover.terms import Peer, Replacement, Roster
from coxless.launcher.failover.witness import Witness
from coxless.launcher.identity import Identity
from tests.impl.launcher.failover.site import FIRST_STORE, PEERS, term_of

TERM = term_of()


@pytest.fixture
def surveys(monkeypatch):
    """Records what the elections are told, and lets them wait."""
    seen = []
    monkeypatch.setattr(candidate.election, "decide", lambda survey: seen.append(survey) or Wait())
    return seen


def test_the_store_moves_one_timeout_after_the_last_new_heartbeat(site, clock):
    me, other = site.member(1, TERM), site.voter(2, TERM)
    clock.sleep(3)
    site.publish(TERM, obstacle="why")
    roles = [clock.sleep(each) or (other.ask(PEERS[1]).standing.role, me.obstacle) for each in (4.5, 1)]
    assert roles == [(Role.FOLLOWER, "why"), (Role.CANDIDATE, "")]
    site.publish(term_of(host="m2"), 1)  # not the host's
    assert clock.seconds_until(lambda: me.is_host) == pytest.approx(4.5, abs=0.3)
    clock.sleep(1)
    assert site.stores[me.store][board.TERM] == other.term and me.store != FIRST_STORE and len(site.said) == 1


def test_voters_that_learn_of_their_ranks_only_from_the_term_move_the_store_together(site, clock):
    term = term_of(roster=Roster("the ranks", fence=Fence(("m0", 0), lists=(("a", "b", "c"),))))
    site.down |= dict.fromkeys((FIRST_STORE, "127.0.0.2:5000"), StoreUnreachableError)  # the old store, and the new
    first, second = site.member(1, term), site.member(2, term)
    first.job_view = second.job_view = None
    assert clock.seconds_until(lambda: second.voter.term.generation) == pytest.approx(10.25, abs=0.3)
    assert second.voter.term.members == ("m1", "m2")


def test_a_freeze_of_its_own_is_no_silence_of_the_host_and_is_remembered(site, clock, surveys):
    site.member(1, TERM)
    clock.sleep(0.25)
    clock.now += 1001
    assert clock.seconds_until(lambda: surveys) == pytest.approx(9, abs=0.05)
    assert clock.seconds_until(lambda: not surveys[-1].has_thawed) == pytest.approx(43 - 9, abs=0.05)


def test_only_the_host_waits_longer_for_a_slow_store(site, clock, surveys, monkeypatch):
    monkeypatch.setattr(slowness.Slowness, "for_host", 3.0)
    site.down[FIRST_STORE] = StoreUnreachableError
    for n, seconds in ((0, 13.25), (1, 10.25)):
        with closing(site.member(n, TERM)):
            surveys.clear()
            assert clock.seconds_until(lambda: surveys) == pytest.approx(seconds, abs=0.05)
            assert (surveys[0].slack, surveys[0].has_state, surveys[0].has_thawed) == (0.3, True, False)


def test_in_a_large_job_the_later_voters_begin_their_survey_later(site, clock):
    for n, seconds in ((15, 5.5), (16, 12.75), (48, 15.25)):
        with closing(site.member(n, term_of(50))):
            site.calls.clear()
            assert clock.seconds_until(lambda: site.calls) == seconds
        clock.sleep(0)


def test_a_large_job_looks_at_its_store_less_often(site, clock):
    for number, (timeout, seconds) in enumerate([(10.0, 0.35), (2.4, 0.3), (1.0, 0.25)], 6):
        site.publish(term_of(50, number=number))
        with closing(site.member(1, term_of(50), timeout=timeout)) as me:
            assert clock.seconds_until(lambda me=me: me.voter.term.number > 5) == pytest.approx(seconds)


def test_the_host_beats_and_restores_its_records_in_an_emptied_store(site, clock):
    me, store = site.member(0, TERM, run="run"), site.stores[FIRST_STORE]
    for _ in range(2):
        store.clear()
        clock.sleep(1)
        assert store == {
            board.TERM: TERM,
            board.FOUNDER: ("run", (), True),
            board.BEAT: ("m0", "job5", (0, 5), False, "", 3),
        }
    me.voter.adopt(term_of(number=6))
    me.voter.replacement = Replacement.SAME_ADDRESS, clock.now
    clock.sleep(0.25)
    assert store[board.TERM].number == 6 and store[board.BEAT].resigned


def test_a_host_that_leaves_votes_until_the_store_has_moved(site, clock):
    host, other = (site.member(n, term_of(2)) for n in (0, 1))
    clock.sleep(1)
    assert clock.seconds_of(host.hand_over, bool) < 1 and other.is_host and host.voter.term.members == ("m1",)
    assert clock.seconds_of(other.hand_over, bool) == 0


def test_a_hand_over_ends_after_ten_seconds_or_when_nobody_needs_it(site, clock):
    me, other = site.member(1, TERM), site.voter(2, TERM)
    assert clock.seconds_of(me.hand_over, lambda: True) == 0
    assert clock.seconds_of(me.hand_over, bool) == pytest.approx(10, abs=0.03) and me.voter.term == TERM
    me.leave(job_goes_on=False)
    assert clock.seconds_of(me.hand_over, bool) == 0
    other.close()
    assert clock.seconds_of(site.member(1, TERM).hand_over, bool) < 1


def test_a_crew_applies_only_in_the_store_in_which_it_has_met(site, clock, surveys):
    term = term_of(host="m1")
    me, roster = site.member(1, term), Roster("crew6", "g5", 8)
    for server in (("m0", 0), ("m1", 1), ("m1", 0)):
        assert not surveys and board.CREW not in site.stores[FIRST_STORE]
        me.job_view = me.job_view._replace(roster=roster, nonces=("n0", "n1"), server=server)
        clock.sleep(2)
    assert surveys[-1].crew == (roster, PEERS[:2]) and surveys[-1].overdue == pytest.approx(0.17, abs=0.025)
    site.down[FIRST_STORE] = StoreUnreachableError
    clock.sleep(5.5)
    surveys.clear()
    clock.sleep(1)
    assert not surveys  # a host without its store admits nobody


def test_an_application_is_void_in_a_later_term(site, clock, surveys):
    me = site.member(0, TERM)
    me.job_view = me.job_view._replace(roster=Roster("crew6", "g5", 8), nonces=("n0",))
    clock.wait_for(lambda: surveys)
    site.down[FIRST_STORE] = StoreUnreachableError
    me.voter.adopt(term_of(number=6))
    clock.sleep(1)
    assert surveys[-1].term == TERM


def test_a_spare_offers_its_vote_unless_another_spare_or_a_folder_has_one(site, clock, folder):
    for spare, place, offers in (("m7", None, True), ("m6", None, False), ("m8", None, False), ("m7", folder, False)):
        site.stores[FIRST_STORE].clear()
        site.publish(term_of(voters=(*PEERS[:2], Peer(spare))))
        with closing(site.newcomer(7, folder=place)) as me:
            me.is_spare = True
            clock.sleep(1)
            assert (board.SPARE in site.stores[FIRST_STORE]) == offers


def test_a_member_that_has_trained_neither_joins_nor_writes_to_another_job(site, clock, caplog):
    site.publish(term_of(job="job6", host="m0", number=9))
    store, me = site.stores[FIRST_STORE], site.member(7, TERM, run="run5")
    for run, has_trained in (("run4", False), ("run6", False), ("run5", True)):
        store[board.FOUNDER] = board.Founder(run, (), has_trained)
        clock.sleep(2)
    assert me.voter.term == TERM and len(store) == 3 and caplog.text.count("stays out") == 1
    assert site.voter(2, TERM).ask(PEERS[7]).standing.role is Role.CANDIDATE


def test_a_member_calls_a_replacement_at_the_endpoint_which_then_joins_its_job(site, clock):
    site.member(1, TERM)
    new = site.newcomer(7)
    new.found(FIRST_STORE, FIRST_STORE)
    assert new.is_host and clock.seconds_until(lambda: board.CALLER in site.stores[FIRST_STORE]) == 1.5
    clock.sleep(0.5)
    assert "lost its store" in new.arrive() and new.voter.term == TERM and not new.is_displaced
    assert new.voter.me.replaces is Replacement.SAME_ADDRESS  # nothing shows that the old process has ended


def test_a_founder_waits_for_callers_and_gives_way_to_a_late_one_only_before_it_trains(site, clock):
    site.voter(1, TERM)
    new = site.newcomer(7)
    new.found(FIRST_STORE, FIRST_STORE)
    assert clock.seconds_of(new.arrive) == pytest.approx(1.56) and new.voter.term.job == "m7"
    for has_trained in (True, False):
        new.has_arrived, new.has_trained, site.stores[FIRST_STORE][board.CALLER] = True, has_trained, PEERS[1]
        clock.sleep(0.5)
        assert (new.is_host, new.is_displaced) == (has_trained, not has_trained)
    new.arrive()
    assert not (new.is_displaced or new.has_arrived or new.has_trained or new.is_spare) and new.voter.me.ranks == 0


def test_a_folder_that_hangs_delays_a_newcomer_by_six_seconds(site, clock, folder, monkeypatch):
    monkeypatch.setattr(Witness, "latest", lambda _: clock.sleep(999))
    new = site.newcomer(7, folder=folder)
    assert clock.seconds_of(new.finds_job) == 6
    new.found(FIRST_STORE, FIRST_STORE)
    assert clock.seconds_of(new.arrive) == pytest.approx(6.06)


def test_a_newcomer_searches_each_second_and_founds_a_job_only_when_the_old_one_is_deserted(site, clock, folder):
    term = term_of(2, "owner")
    old, new = site.voter(1, term, folder=folder), site.newcomer(7, folder=folder)
    new.found(FIRST_STORE, FIRST_STORE)
    assert new.finds_job()
    old.fence()
    assert clock.seconds_until(lambda: new.voter.term == term) == 1
    clock.sleep(7)
    assert new.voter.term == term and old.offered_at == clock.now
    old.close()
    assert clock.seconds_until(lambda: new.is_host) < 2


def test_a_newcomer_with_another_token_is_not_admitted(site):
    site.publish(TERM)
    site.greet.side_effect = TokenMismatchError("h0", Mismatch.WRONG)
    with pytest.raises(NotAdmittedError):
        (new := site.newcomer(7)).arrive()
    site.greet.side_effect = TimeoutError
    assert new.voter.term is None and site.newcomer(8).arrive() == ""


def test_a_host_learns_from_the_folder_that_it_was_replaced(site, clock, folder, caplog):
    me = site.member(0, term_of(2, "owner"), folder=folder)
    me.voter.witness.write(Request(term_of(2, "owner", host="m1", forced=3)))
    assert clock.seconds_until(lambda: not me.is_host) == 10
    clock.sleep(1)
    assert caplog.text.count("without a quorum") == 1


def test_a_job_counts_as_just_begun_only_while_the_folder_shows_no_term(site, clock, folder, surveys):
    me = site.member(1, TERM, folder=folder, timeout=3.0)
    me.job_view = me.job_view._replace(roster=TERM.roster._replace(owner="owner"))
    assert clock.seconds_until(lambda: surveys and not surveys[-1].has_state) == pytest.approx(6.25, abs=0.03)
    me.voter.witness.read = Mock(side_effect=OSError)
    clock.wait_for(lambda: surveys[-1].has_state)
    assert clock.now == pytest.approx(1006 + 1.5, abs=0.03)


def test_the_name_server_is_timed_while_the_host_is_silent(site, clock):
    measure = site.member(1, TERM, timeout=99.0).slowness.measure = Mock()
    assert [clock.seconds_until(lambda n=n: measure.call_count == n) for n in (1, 2)] == [2, 10.5]
    measure.assert_called_with(PEERS[0].address, 3)


def test_a_thread_that_has_failed_begins_again(site, clock, caplog):
    site.down[FIRST_STORE] = MemoryError
    site.publish(TERM)
    new = site.newcomer(7)
    clock.sleep(0.25)
    site.down.clear()
    assert clock.seconds_until(lambda: new.voter.term) == 2.75 and "begins again" in caplog.text
    caplog.clear()


def test_only_a_newcomer_gives_its_place_up_when_no_member_answers(site, clock):
    trained, new = (site.member(n, term_of(1), timeout=2.0) for n in (7, 8))
    new.has_trained = False
    assert clock.seconds_until(lambda: new.is_displaced) == pytest.approx(2.25, abs=0.03)
    assert not trained.is_displaced


def test_a_voter_that_has_not_trained_follows_only_its_own_host_into_another_job(site, clock):
    me = site.member(2, term_of(host="m1"))
    me.has_trained = False
    for host, job in (("m0", "job5"), ("m3", "job5"), ("m1", "job6")):
        site.publish(term_of(4, job="job6", host=host))
        clock.sleep(1)
        assert me.voter.term.job == job


def test_after_the_end_of_the_job_nobody_is_surveyed(site, clock):
    me = site.member(1, TERM, timeout=1.0)
    assert me.last_members is None
    me.leave(job_goes_on=False)
    clock.sleep(2)
    assert me.last_members == TERM.members and not site.calls


def test_only_a_member_that_was_left_out_watches_the_leases(site, clock, folder, surveys):
    for n in (1, 7):
        site.member(n, term_of(2, "owner"), folder=folder, timeout=9.0)
    assert clock.seconds_until(lambda: surveys and surveys[-1].leases_expired) == pytest.approx(
        5.625 + 10.125, abs=0.03
    )
    assert surveys[-1].me == "m7" and Witness(folder).waiting() == (PEERS[7],)


def test_a_member_that_the_term_lacks_introduces_itself_again(site, clock):
    site.publish(TERM)
    for n in (1, 7):
        site.member(n, TERM)
    clock.sleep(1)
    assert [each for each in site.stores[FIRST_STORE].values() if isinstance(each, Peer)] == [PEERS[7]]


def test_a_spare_follows_a_new_founder_only_with_the_command_of_its_job(site, clock):
    me, line = site.newcomer(7), (("the script", "a"),)
    me.identity = Identity(line, ())
    me.voter.adopt(TERM)
    site.publish(term_of(job="job4", host="m9", voters=PEERS[9:10], number=0))
    for theirs, job in (((), "job5"), (line, "job4")):
        site.stores[FIRST_STORE][board.FOUNDER] = board.Founder("", theirs, False)
        clock.sleep(1)
        assert me.voter.term.job == job


def test_only_a_member_gives_directions_and_with_a_token_none_to_its_secret(site, clock):
    site.newcomer(0), site.member(1, TERM), site.member(2, TERM, auth_token=AuthToken(b"key"))
    clock.sleep(0)
    assert [each.args[2]() for each in discovery.answer_until.mock_calls] == [
        None,
        (FIRST_STORE, PEERS[1], ""),
        (FIRST_STORE, discovery.without_secret(PEERS[2]), ""),
    ]


def test_a_host_replaces_the_term_of_any_other_job_in_its_store(site, clock):
    site.member(0, TERM)
    for job in ("job4", "job6"):
        site.publish(term_of(job=job))
        clock.sleep(0.25)
        assert site.stores[FIRST_STORE][board.TERM] == TERM


def test_a_later_term_of_the_same_job_needs_no_challenge(site, clock):
    me = site.member(1, TERM)
    site.publish(term_of(number=6))
    clock.sleep(0.5)
    assert me.voter.term.number == 6 and me.refusal == "" and not site.greet.called

"""Which store a launcher uses, how long it waits for it, and whom its host admits."""

import json
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coxless.errors import StoreUnreachableError
from coxless.launcher.failover import access, board, slowness
from coxless.launcher.failover.admissions import Admissions
from coxless.launcher.failover.terms import Peer, Roster
from tests.impl.launcher.failover.site import PEERS, copied, term_of

TERM = term_of(2, host="m1")
BEAT = board.Beat("m1", "job5", (0, 5), False, "", 0)


def test_a_store_is_that_of_a_term_only_with_the_heartbeat_of_its_job_and_host():
    assert (
        access.is_store_of(TERM, copied(BEAT)) and access.is_store_of(None, None) and not access.is_store_of(None, BEAT)
    )
    others = None, *(BEAT._replace(job=f"job{n}") for n in (4, 6)), *(BEAT._replace(member=f"m{n}") for n in (0, 2))
    assert not any(access.is_store_of(TERM, each) for each in others)
    assert access.is_store_of(term_of(number=0), None)


def test_a_connection_waits_for_the_right_heartbeat_and_longer_only_in_an_empty_store(site, clock, monkeypatch):
    monkeypatch.setattr(
        access.tcp_store, "connect_guarded", lambda address, timeout, guard, only_reads: (guard, only_reads)
    )
    slow = SimpleNamespace(for_host=3.0, for_calls=4.0)
    state = SimpleNamespace(term=TERM, slowness=slow, is_displaced=False)
    own = access.Access(lambda: state, Mock())
    guard, only_reads = own.connect("")
    assert not only_reads and own.look_into("", None)[1]
    guard.check(Mock(compare_set=lambda *_: json.dumps(BEAT)))
    for beat, barred, seconds in ((BEAT._replace(job="other"), False, 0.91), (None, False, 3.91), (BEAT, True, 0.91)):
        state.is_displaced, began = barred, clock.now
        with pytest.raises(StoreUnreachableError, match="not that of this job"):
            guard.check(Mock(compare_set=Mock(return_value=json.dumps(beat))))
        assert clock.now - began == pytest.approx(seconds)
    assert [setattr(state, "term", term_of(host=f"m{n}")) or guard.slack() for n in range(3)] == [0, 4, 0]


def test_the_limits_double_with_each_timeout_and_each_move_without_a_crew():
    slow = slowness.Slowness(10.0)
    assert [(slow := slow.timed_out()).for_calls for _ in range(5)] == [1, 2, 4, 8, 8] and slow.for_host == 0
    assert not slow.moved().cause
    assert [(slow := slow.moved()).for_calls for _ in range(6)] == [0, 10, 30, 70, 120, 120] and "6 times" in slow.cause


def test_the_host_admits_the_introduced_members_of_its_own_job(site):
    store, term, roster = site.board(), term_of(3, "owner"), Roster("crew6", "g5", 8)
    store.put(board.PEER.format("n7"), PEERS[7])
    store.put(board.SPARE, board.Offer(Peer("spare"), 1))

    def due(job, roster, *nonces):
        store.put(board.CREW, board.Application(job, roster, nonces))
        return Admissions(10.0).due(store, term)

    assert due("job5", roster, "n7", "n8") == (
        term,
        roster._replace(owner="owner"),
        (PEERS[7], PEERS[0]._replace(ranks=0, nonce="")),
    )
    assert (
        due("job4", roster, "n7")
        is due("job6", roster, "n7")
        is due("job5", roster._replace(iteration=6), "n7")
        is None
    )
    assert due("job5", term.roster, "n0", "n1", "n2", "n8") is None


def test_a_spare_keeps_its_vote_while_it_renews_its_offer(site, clock):
    store, host, spare = site.board(), Admissions(10.0), Peer("m05")
    store.put(board.SPARE, board.Offer(spare, 1))
    term = TERM._replace(voters=host.due(store, TERM)[2])
    assert term.voters == (*PEERS[:2], spare) and host.due(store, term_of(2, roster=Roster())) is None
    clock.sleep(9)
    store.put(board.SPARE, board.Offer(spare, 2))
    without = term, term.roster, PEERS[:2]
    assert [clock.sleep(each) or host.due(store, term) for each in (0, 9.5, 0.5, 1000)] == [
        None,
        None,
        without,
        without,
    ]

"""The limits of what a rank concludes about the others, at iteration 300: each just below, at, and above its limit."""

import logging
from datetime import timedelta
from types import SimpleNamespace

import pytest

from coxless.errors import CrewEndedError
from coxless.metrics.pace import Step
from coxless.protocol import RankState, keys
from coxless.protocol.notes import Eviction, HealthReport, ProcessNote, encode_note
from coxless.protocol.values import DEAD, LEFT, Listed, Member, Record, Signature, parse_record
from coxless.runtime.abandoned_ranks import nobody_will_come
from coxless.runtime.failure_detector import FailureDetector, no_monitors
from coxless.runtime.patience import Patience
from coxless.runtime.peers import Peers, links
from coxless.runtime.peers.absences import long_silence
from coxless.runtime.peers.culprits import cut_links, unreached
from coxless.runtime.peers.evictions import EvictionPolicy, is_hung, may_evict
from coxless.runtime.peers.reports import report_closed
from coxless.runtime.peers.stragglers import StragglerWatch, stragglers
from coxless.runtime.progress_check import moved_on
from coxless.stores.connection import Connection
from tests.impl.virtual import Clock, VirtualStore

K, EPOCH = 300, "9-0123456789ab"


def member(rank):
    return Member(rank, 1, "a")


def record(k=K, epoch=EPOCH, *, attention=False):
    return parse_record(str(Record("f", k, epoch, True, attention, member(0))))


@pytest.fixture
def clock(monkeypatch):
    clock = Clock().installed(monkeypatch, "runtime.peers", "runtime.peers.absences", "runtime.patience")
    clock.now = 1.5  # so that a sum, a difference and a remainder of two times all differ
    return clock


@pytest.fixture
def store(clock):
    return VirtualStore(clock)


def peers_of(store, rank=0, *, size=3, min_ranks=1, takes_part=True, seen=(), k=K):
    state = RankState(rank, size, min_ranks, nonce="a", generation="f", me=member(rank))
    state.start_barrier(record(), tuple(Listed(member(each), True) for each in range(size)), member=takes_part)
    state.record, state.seen = state.record._replace(iteration=k), tuple(map(member, seen))
    state.flag = "o" if takes_part else "j"
    return Peers(Connection(store), state, FailureDetector(timeout=30, longest_gap=100), join_timeout=300)


# --- who reads heartbeats, and who is missing


def test_in_a_crew_above_32_the_others_read_heartbeats_after_three_timeouts_at_one_barrier(store, clock):
    assert all(peers_of(store, 1, size=size, seen=range(size - 1)).monitors() for size in (20, 31, 32))
    assert peers_of(store, 0, size=33, seen=range(31)).monitors()
    peers, answers = peers_of(store, 1, size=33, seen=range(31)), []
    for seconds, k in ((0, K), (90, K), (0.5, K), (0, K + 1), (91, K + 1), (0, K - 1)):
        clock.sleep(seconds)
        peers._state.record = record(k)
        answers.append(peers.monitors())
    assert answers == [False, False, True, False, True, False]


@pytest.mark.parametrize(
    ("options", "ends"),
    [({"seen": [1]}, True), ({"seen": [1, 7]}, False), ({"seen": [1, 7, 8]}, False), ({"takes_part": True}, False)],
)
def test_a_joiner_ends_once_all_members_have_left_and_too_few_are_here(store, options, ends):
    peers = peers_of(store, 1, **{"min_ranks": 2, "takes_part": False} | options)
    store.data |= {keys.heartbeat(member(rank)): LEFT for rank in (0, 2)}
    assert peers.is_dead(member(2))
    if ends:
        with pytest.raises(CrewEndedError, match="every member of iteration 300 has left"):
            peers.is_dead(member(0))
    else:
        assert peers.is_dead(member(0))


def test_each_silence_is_told_once_with_its_seconds(store, clock, caplog):
    caplog.set_level(logging.INFO, "coxless")
    peers = peers_of(store)
    for beat, seconds in [(1, 0), (1, 31 + 1 / 3), (1, 1), (2, 1), (2, 30)]:
        store.data[keys.heartbeat(member(1))] = f"{beat} 1 0.000"
        clock.sleep(seconds)
        peers.is_dead(member(1))
    assert [each.details["seconds"] for each in caplog.records if each.name == "coxless.runtime.peers"] == [31.333, 30]


def silent(*ranks):
    return ", ".join(f"rank {rank} (silent for 0 s as seen from here)" for rank in ranks)


@pytest.mark.parametrize(
    ("options", "missing", "text"),
    [
        ({}, [], f"iteration 301: gave up waiting for {silent(0, 2)}"),
        ({"k": 1, "seen": [0]}, [2], f"iteration 2: gave up waiting for {silent(2)}"),
        ({"seen": [0], "min_ranks": 2}, [], "iteration 301: gave up waiting for the others to decide"),
        ({"seen": [0, 2]}, [], "iteration 301: gave up waiting for the others to decide"),
        ({"seen": [1], "takes_part": False}, [], "iteration 301: gave up waiting for the others to decide"),
        ({"seen": [0], "min_ranks": 3}, [], "iteration 301: gave up waiting for more ranks: 2 present, min_ranks is 3"),
        ({"k": 0, "seen": [0], "min_ranks": 3}, [], "founding: gave up waiting for rank 2 (never joined)"),
        (
            {"k": -1, "seen": [0]},
            [],
            "founding: gave up waiting for rank 2 (never joined); after a join_timeout of 300 s it goes on with 2",
        ),
        (
            {"k": 1, "takes_part": False},
            [0],
            f"iteration 2: gave up waiting for {silent(0)}; a joiner waits until the present step ends: give join a "
            "`timeout` longer than a step",
        ),
    ],
)
def test_the_error_of_a_deadline_names_what_is_missing(store, options, missing, text):
    peers = peers_of(store, 1, **options)
    peers._state.missing = tuple(map(member, missing))
    assert peers.missing() == text


@pytest.mark.parametrize(("rank", "tells"), [(0, True), (1, False)])
def test_the_lowest_founder_tells_of_a_long_wait_once_and_all_end_it_at_the_join_timeout(store, caplog, rank, tells):
    peers = peers_of(store, rank, seen=[0, 1], k=0)
    answers = [(peers.join_timed_out(now), len(caplog.messages)) for now in (3, 32.5, 33, 302.5, 303, 304)]
    assert answers == [(False, 0), (False, 0), (False, tells), (False, tells), (True, tells), (True, tells)]
    assert ("founding has waited 30 s for ranks [2]" in caplog.text) == tells


@pytest.mark.parametrize(("size", "rank", "asks"), [(32, 1, True), (33, 1, False), (33, 0, True)])
def test_founders_go_on_without_abandoned_ranks_and_in_a_large_crew_only_monitors_ask(store, caplog, size, rank, asks):
    store.data |= {keys.abandoned(each): "0" for each in (31, 32)}
    state = peers_of(store, rank, size=size, min_ranks=31, seen=range(31), k=0)._state
    assert nobody_will_come(Connection(store), state) == asks
    assert (f"founding without {'rank 31' if size == 32 else 'ranks 31, 32'}:" in caplog.text) == asks


def test_in_a_small_crew_a_founder_that_is_no_monitor_asks_for_abandoned_ranks_too(store):
    store.data[keys.abandoned(30)] = "0"
    state = peers_of(store, 1, size=31, seen=range(30), k=0)._state
    assert state.me in no_monitors(state.seen)
    assert nobody_will_come(Connection(store), state)


# --- evictions


@pytest.mark.parametrize(
    ("flag", "since", "holds", "takes_part", "may"),
    [
        ("o", 9, True, True, True),
        ("f", 9, True, True, True),
        ("j", K, False, True, True),
        ("j", K, True, True, False),
        ("j", 9, False, True, False),
        ("j", K, False, False, False),
    ],
)
def test_a_rank_may_evict_if_it_holds_the_state_or_nobody_does(store, flag, since, holds, takes_part, may):
    state = peers_of(store, takes_part=takes_part)._state
    state.flag, state.record = flag, record(K, f"{since}-0123456789ab")
    state.members = (Listed(member(0), False), Listed(member(1), holds))
    assert may_evict(state) == may


def test_a_loop_is_hung_once_both_the_wait_and_its_quiet_have_reached_the_limit():
    cases = [(7, 7, False), (8, 9, False), (6, 9, False), (9, 6, False), (9, 9, True)]
    hung = [is_hung(ProcessNote(quiet=quiet, waits=waits), waited, 7) for quiet, waited, waits in cases]
    assert hung == [True, True, False, False, False]


def test_a_quiet_loop_is_told_at_doubling_times_and_evicted_at_the_limit(store, caplog):
    caplog.set_level(logging.INFO, "coxless")
    evictions = peers_of(store).evictions
    evictions.policy = EvictionPolicy(hung_after=135)
    told = []
    for second in range(140):
        store.data[keys.process_note(1)] = encode_note(ProcessNote(str(member(1)), quiet=second))
        caplog.clear()
        assert evictions.evicts(member(1), 0.5 + second) == (second >= 135)
        told += [(second, each.event, each.levelname) for each in caplog.records]
    assert told == [
        (30, "waiting", "WARNING"),
        (60, "waiting", "INFO"),
        (120, "waiting", "INFO"),
        (135, "evicted", "INFO"),
    ]
    assert store.asked("set", keys.eviction(1)) == 1


def test_of_a_gap_between_two_looks_only_three_seconds_count(store):
    evictions = peers_of(store).evictions
    evictions.policy = EvictionPolicy(look_every=0, hung_after=6.5)
    store.data[keys.process_note(1)] = encode_note(ProcessNote(str(member(1)), quiet=900))
    assert [evictions.evicts(member(1), now) for now in (0, 100, 200, 200.5)] == [False, False, False, True]


@pytest.mark.parametrize(("writer", "evicted"), [("1.1-a", False), ("1.2-a", True), ("1.3-a", False)])
def test_a_member_is_not_evicted_for_the_hang_of_an_earlier_or_later_process_of_its_rank(store, writer, evicted):
    evictions = peers_of(store).evictions
    evictions.policy = EvictionPolicy(look_every=0, hung_after=2)
    store.data[keys.process_note(1)] = encode_note(ProcessNote(writer, quiet=900))
    assert [evictions.evicts(Member(1, 2, "a"), now) for now in (0, 2)] == [False, evicted]


@pytest.mark.parametrize(
    ("marked", "k", "counts"),
    [("1.1-a", K, True), ("1.1-a", K - 1, False), ("1.1-a", K + 1, False), ("1.0-a", K, False), ("1.2-a", K, False)],
)
def test_an_eviction_counts_only_for_its_member_and_its_barrier(store, marked, k, counts):
    peers = peers_of(store)
    peers.evictions.policy = EvictionPolicy(look_every=0)
    store.data[keys.eviction(1)] = encode_note(Eviction(marked, k, "hung", "it hangs"))
    assert peers.suspects(member(1)) == counts
    assert peers.absences.cause_of_drop(member(1), K) == ("it hangs" if counts else "no heartbeat for 30 s")


@pytest.mark.parametrize(("interval", "timeout", "seconds"), [(1, 12, 4), (3.5, 12, 7), (1, 300, 30)])
def test_a_wait_is_long_after_two_heartbeats_and_a_third_of_the_timeout_or_30_seconds(interval, timeout, seconds):
    assert long_silence(interval, timeout) == seconds


@pytest.mark.parametrize(("min_ranks", "logged"), [(1, False), (2, False), (3, True)])
def test_the_wait_for_a_dead_rank_is_logged_only_if_the_crew_needs_it(store, clock, caplog, min_ranks, logged):
    absences = peers_of(store, min_ranks=min_ranks).absences
    absences.long_silence = 10
    for seconds, lines in ((0, 0), (9.5, 0), (0.5, logged), (20, logged)):
        clock.sleep(seconds)
        absences.observe(member(1), DEAD, 0)
        assert len(caplog.messages) == lines
    absences.decided(SimpleNamespace(number=K + 1, joined=(), participants=[member(0)]), first=False)
    assert ("the wait for rank 1 is over after 30 s" in caplog.text) == logged


def test_a_wait_names_no_rank_that_is_logged_already(store, caplog):
    absences = peers_of(store, size=6).absences
    absences.long_silence = 10
    for rank, silence in ((1, 10), (3, 9), (4, 8.5), (5, 11), (3, 12)):
        absences.observe(member(rank), "1 1 0.000", silence)
    assert [each.partition(" in iteration 300")[0] for each in caplog.messages] == [
        "waiting for rank 1",
        "waiting for ranks 3, 5",
    ]


def changes(absences, *, joined=(), left=()):
    absences.decided(SimpleNamespace(number=K + 1, joined=joined, left=left, participants=[member(0)]), first=True)


def test_each_dropped_rank_is_logged_with_its_cause_at_the_barrier_before(store, caplog):
    peers = peers_of(store, size=8)
    peers.reads_reports = True
    store.data[keys.eviction(1)] = encode_note(Eviction(str(member(1)), K, "hung", "it hangs"))
    store.data |= {keys.heartbeat(member(2)): DEAD, keys.heartbeat(member(3)): LEFT}
    report_closed(Connection(store), member(4))
    changes(peers.absences, left=[*map(member, range(1, 7))])
    assert [each.removesuffix(". Iteration 301 has rank 0. The pause was 0 ms") for each in caplog.messages] == [
        "rank 1 is dropped: it hangs",
        "rank 2 is dropped: its process has ended",
        "rank 4 is dropped: connection closed",
        "ranks 5, 6 are dropped: no heartbeat for 30 s",
    ]


def test_a_rank_is_back_if_it_took_part_before_or_is_not_its_first_process(store, caplog):
    absences = peers_of(store).absences
    changes(absences, joined=[member(1), Member(2, 2, "a"), Member(3, 3, "a")], left=[member(3)])
    changes(absences, joined=[member(1)])
    assert [each.removesuffix(". Iteration 301 has rank 0") for each in caplog.messages] == [
        "rank 2 is back",
        "rank 3 is back after a restart",
        "rank 1 is back",
    ]


def test_a_crew_of_replicas_speaks_of_replicas_and_one_that_leaves_is_dropped(store, caplog):
    absences = peers_of(store).absences
    absences.noun, store.data[keys.heartbeat(member(1))] = "replica", LEFT
    changes(absences, joined=[Member(2, 2, "a")], left=[member(1)])
    assert caplog.messages == [
        "replica 1 is dropped: one of its ranks has ended. Iteration 301 has replica 0. The pause was 0 ms",
        "replica 2 is back. Iteration 301 has replica 0",
    ]


def test_a_crew_within_a_replica_or_of_launchers_leaves_its_changes_to_the_launcher(store, caplog):
    absences = peers_of(store).absences
    absences.long_silence, absences.is_quiet = 10, True
    absences.observe(member(1), "1 1 0.000", 20)
    changes(absences, joined=[Member(2, 2, "a")], left=[member(1)])
    assert caplog.messages == []


# --- reports


def test_a_report_of_a_closed_connection_counts_only_for_ranks_that_watch_and_is_told_once(store, caplog):
    caplog.set_level(logging.INFO, "coxless")
    peers = peers_of(store)
    for rank in (1, 2):
        report_closed(Connection(store), member(rank))
    assert not peers.suspects(member(1))
    peers.reads_reports, peers.launched = True, [2]
    assert [peers.suspects(member(rank)) for rank in (1, 1, 2)] == [True] * 3
    assert caplog.messages == ["rank 1 has closed its connections: taken for dead"]


def test_a_report_cuts_no_link_of_a_rank_to_itself_or_to_a_stranger():
    report = HealthReport(unreachable="0,1,7,,x,999999999,1000000000,٣")
    assert unreached(report) == {0, 1, 7, 999999999}
    assert cut_links([0, 1, 2], {0: report, 7: report}) == {0: {1}, 1: {0}, 2: set()}


@pytest.mark.parametrize(
    ("port", "probed"), [(-1, False), (0, False), (1, True), (65535, True), (65536, False), (65537, False)]
)
def test_a_published_address_is_probed_if_its_port_is_one(port, probed):
    assert links.address_in(HealthReport(address="127.0.0.1", port=port)) == (("127.0.0.1", port) if probed else None)


@pytest.mark.parametrize(
    ("found", "signature", "reason"),
    [
        (record(), None, None),
        (record(K + 1), None, "the crew is at iteration 301"),
        (record(K - 1), None, "the store was lost and is back at iteration 299"),
        (record(K, "10-0123456789ab"), None, "the store was lost and is back at iteration 300"),
        (record(K, "90-0123456789ab"), None, "the store was lost and is back at iteration 300"),
        (record(attention=True), Signature(member(1), "o"), None),
        (record(attention=True), Signature(member(1), "f"), "the step failed on rank 1"),
        (record(attention=True), Signature(Member(1, 0, "a"), "j"), None),
        (record(attention=True), Signature(Member(1, 2, "a"), "j"), "rank 1 was restarted"),
    ],
)
def test_an_iteration_cannot_complete_once_the_register_or_a_participant_has_moved_on(store, found, signature, reason):
    store.data |= {keys.REGISTER: str(found), keys.arrived(K): f"{Signature(member(5), 'j')}{signature or ''}"}
    iteration = SimpleNamespace(number=K, epoch=EPOCH, participants=(member(0), member(1)))
    assert moved_on(Connection(store), iteration) == reason


# --- stragglers


CREW = [member(rank) for rank in range(3)]


def notes(*waited, step=10.0):
    return {rank: ProcessNote(str(member(rank)), "h", step=step, waited=each) for rank, each in enumerate(waited)}


def test_a_straggler_waits_less_than_the_others_by_more_than_a_fifth_of_a_step():
    assert stragglers(CREW, notes(3, 1, 3)) == []
    assert stragglers(CREW, notes(3, 1, 3.5)) == [(member(1), "h", 2.25, 10)]
    assert stragglers(CREW, notes(30, 1, 30)) == [(member(1), "h", 10, 10)]
    for unknown in ({"step": 0.0}, {"member": "2.0-a"}, {"member": "2.2-a"}):
        assert stragglers(CREW, notes(5, 1, 5) | {2: notes(5, 1, 5)[2]._replace(**unknown)}) == []
    assert stragglers(CREW[:1], notes(5)) == []


@pytest.mark.parametrize(
    ("times", "waited", "reads"),
    [([1, 2, 19], 2.5, True), ([1, 2, 3, 18.5], 2.5, False), ([1, 100], 2.5, False), ([1, 2, 19], 2, False)],
)
def test_the_notes_are_read_after_three_long_waits_in_18_seconds(times, waited, reads):
    watch = StragglerWatch()
    answers = [watch.wants_notes(member(0), CREW, Step(10, waited), now) for now in times]
    assert answers == [False] * (len(times) - 1) + [reads]


def surveys(waits_at, until):
    """When rank 0 reads the notes, and whom it names then. waits_at(time): the waits of all in a step of 10 s."""
    watch, found = StragglerWatch(), []
    for now in range(1, until):
        if watch.wants_notes(member(0), CREW, Step(10, waits_at(now)[0]), now):
            found.append(
                (now, *(each.member.rank for each in watch.to_name(member(0), CREW, notes(*waits_at(now)), now)))
            )
    return found


def test_what_a_survey_has_explained_is_left_alone_for_ten_minutes_unless_the_wait_grows():
    assert surveys(lambda now: (3, 3, 3), 640) == [(19,), (637,)]
    assert surveys(lambda now: (3 if now < 100 else 5,) * 3, 200) == [(19,)]
    assert surveys(lambda now: (3 if now < 100 else 5.5,) * 3, 200) == [(19,), (118,)]
    assert surveys(lambda now: (0 if now == 99 else 3,) * 3, 200) == [(19,), (118,)]


def test_a_straggler_is_named_again_only_when_it_is_twice_as_slow_or_has_recovered_for_ten_minutes():
    def slow(*phases):
        def waits_at(now):
            wait = [wait for since, wait in phases if since <= now][-1]
            return wait, 0, wait

        return [now for now, *named in surveys(waits_at, phases[-1][0] + 50) if named]

    assert slow((0, 3), (100, 5.5)) == [37]
    assert slow((0, 3), (100, 6)) == [37, 136]
    assert slow((0, 3), (100, 0), (709, 3)) == [37]
    assert slow((0, 3), (100, 0), (710, 3)) == [37, 746]


# --- patience


def test_the_windows_of_an_epoch_double_from_32_to_256_iterations():
    waits, ends = Patience(timedelta(seconds=0.5)), []
    waits.begin_epoch("a", 2, 33)
    for _ in range(6):
        ends.append(waits.next_window)
        waits.end_window(waits.next_window, 5 + waits.next_window / 50)
    assert ends == [65, 129, 257, 513, 769, 1025]
    assert (waits.at_barrier.total_seconds(), waits.unwoken) == pytest.approx((4 / 50, 0.8 * 4 / 50))


def test_a_patience_that_ran_out_doubles_and_halves_again_each_minute(clock):
    waits = Patience(timedelta(seconds=0.5))
    waits.begin_epoch("a", 2, 0)

    def after(seconds):
        clock.sleep(seconds)
        for _ in range(2):  # the second window takes no time
            waits.end_window(waits.next_window, clock.now)
        return waits.at_barrier.total_seconds()

    assert after(0) == 0.025
    for _ in range(3):
        waits.ran_out()
    assert [after(seconds) for seconds in (59.5, 0.5, 59.5, 0.5, 61, 61)] == [0.2, 0.1, 0.1, 0.05, 0.025, 0.025]

"""How the driver handles time, a broken connection, and an interrupted advance: on a virtual clock and store."""

import time
from collections.abc import Generator
from datetime import timedelta
from typing import Any

import pytest

from coxless.errors import (
    CorruptStoreError,
    CrewEndedError,
    IterationTimeoutError,
    OtherRunError,
    StoreUnreachableError,
)
from coxless.protocol import Decision, advance, enter, keys
from coxless.protocol.operations import Read, Wait
from coxless.protocol.values import LEFT, Beat, Listed, Member, Record, Signature, parse_record
from tests.impl.virtual import Clock, VirtualStore, driver_on

OTHER = Member(1, 1, "b")


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    # The connection gets the driver's deadlines. On the real clock they are past before its thread has reconnected.
    return Clock().installed(
        monkeypatch, "runtime.driver", "runtime.peers", "stores.connection", "stores.blocking_calls"
    )


@pytest.fixture
def store(clock: Clock) -> VirtualStore:
    return VirtualStore(clock)


def register(store: VirtualStore) -> Record:
    return parse_record(store.data[keys.REGISTER])


def founded(store: VirtualStore, **options: Any) -> Any:
    """A rank alone in iteration 1, since the other did not come."""
    driver = driver_on(store, size=2, join_timeout=0.0, **options)
    driver.run(enter(driver.state), deadline=store.clock.now + 60)
    return driver


# --- founding


def test_the_join_timeout_counts_from_when_this_process_saw_the_genesis_and_over_calls_that_gave_up(
    clock: Clock, store: VirtualStore
) -> None:
    driver = driver_on(store, size=2, join_timeout=10.0)
    began = clock.now
    with pytest.raises(
        IterationTimeoutError, match=r"rank 1 \(never joined\); after a join_timeout of 10 s it goes on with 1"
    ):
        driver.run(enter(driver.state), deadline=began + 6)
    assert clock.now - began == pytest.approx(6, abs=0.01)
    driver.run(None, deadline=began + 60)
    assert clock.now - began == pytest.approx(10, abs=0.5)


def test_a_store_that_lost_its_data_gets_another_genesis_from_which_the_join_timeout_counts_anew(
    clock: Clock, store: VirtualStore
) -> None:
    """Otherwise a rank could found alone at once.

    It would decide again what the others have decided, who are about to restore their record.
    """
    driver = driver_on(store, size=2, join_timeout=10.0)
    with pytest.raises(IterationTimeoutError):
        driver.run(enter(driver.state), deadline=clock.now + 9)
    first = register(store).generation
    store.data.clear()
    driver.connection.broken = True
    lost = clock.now
    driver.run(None, deadline=lost + 60)
    assert register(store).generation != first
    assert clock.now - lost == pytest.approx(10, abs=0.5)


def test_a_restored_store_is_logged_only_by_the_attempt_that_stored_the_record(
    clock: Clock, store: VirtualStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The first attempt fails: a process that has just started puts its genesis into the empty store."""
    newcomer = VirtualStore(clock)
    starting = driver_on(newcomer, rank=1, size=2)
    with pytest.raises(IterationTimeoutError):
        starting.run(enter(starting.state), deadline=clock.now + 1)
    driver, compare_set = founded(store), store.compare_set
    decided = str(register(store)._replace(attention=False))

    def overtaken(key: str, expected: str, desired: str) -> bytes:
        if desired == decided:  # a read is a compare_set too
            store.data.setdefault(keys.REGISTER, newcomer.data[keys.REGISTER])
        return compare_set(key, expected, desired)

    monkeypatch.setattr(store, "compare_set", overtaken)
    store.data.clear()
    driver.connection.broken = True
    driver.run(advance(driver.state, "o"), deadline=clock.now + 60)
    assert register(store).iteration == 2
    assert caplog.messages.count("the store had lost its data: restored iteration 1") == 1


# --- deadlines


def test_no_wait_outlasts_the_deadline_and_none_the_patience(clock: Clock, store: VirtualStore) -> None:
    driver = driver_on(store, size=2, patience=timedelta(seconds=0.5))
    began = clock.now
    with pytest.raises(IterationTimeoutError):
        driver.run(enter(driver.state), deadline=began + 1.2)
    assert clock.now - began == pytest.approx(1.2, abs=0.01)
    assert store.asked("wait", ":full") in (3, 4)


def test_at_the_deadline_a_store_that_is_away_is_named_and_not_the_others(
    clock: Clock, store: VirtualStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = founded(store)

    def away(deadline: float) -> None:
        raise StoreUnreachableError("away")

    monkeypatch.setattr(driver.connection, "reconnect", away)
    driver.connection.broken = True
    with pytest.raises(StoreUnreachableError, match="away"):
        driver.run(advance(driver.state, "o"), deadline=clock.now - 1)


def test_who_is_missing_is_named_with_how_long_it_was_silent(clock: Clock, store: VirtualStore) -> None:
    driver = founded(store, patience=timedelta(seconds=0.5))
    state = driver.state
    state.members = (Listed(state.me, True), Listed(OTHER, True))
    store.data[keys.heartbeat(OTHER)] = str(Beat(1, 1, 0.0))
    with pytest.raises(
        IterationTimeoutError, match=r"^iteration 2: gave up waiting for rank 1 \(silent for 5 s as seen from here\)$"
    ):
        driver.run(advance(state, "o"), deadline=clock.now + 5.6)


def test_too_few_ranks_are_told_as_such(clock: Clock, store: VirtualStore) -> None:
    driver = founded(store)
    driver.state.min_ranks = 2
    store.data[keys.REGISTER] = str(driver.state.record._replace(attention=True))
    with pytest.raises(
        IterationTimeoutError, match=r"^iteration 2: gave up waiting for more ranks: 1 present, min_ranks is 2$"
    ):
        driver.run(advance(driver.state, "f"), deadline=clock.now + 2)


def test_an_operation_in_flight_has_the_deadline_of_the_call(clock: Clock, store: VirtualStore) -> None:
    driver = founded(store)
    driver.run(advance(driver.state, "f"), deadline=clock.now + 7)
    assert driver.connection.deadline == clock.now + 7


# --- an advance that was interrupted


@pytest.mark.parametrize("flag", ["f", "j"])
def test_a_failed_vote_counts_however_often_its_advance_is_interrupted(
    clock: Clock, store: VirtualStore, flag: Any
) -> None:
    """The connection breaks at each operation in turn."""
    points = [
        ("append", ":arrived"),
        ("compare_set", keys.REGISTER),
        ("compare_set", ":arrived"),
        ("add", ":count:added"),
    ]
    for point in points:
        driver = founded(VirtualStore(clock))
        driver.connection.store.breaks = [point]
        decision = driver.run(advance(driver.state, flag), deadline=clock.now + 60)
        assert (decision.record.iteration, decision.record.committed) == (2, False), point
        assert [holds for _, holds in decision.members] == [flag == "f"], point


def test_after_a_question_over_a_new_connection_the_next_advance_recovers_first(
    clock: Clock, store: VirtualStore
) -> None:
    """The store may have lost its data, and somebody's failed vote with it.

    So this rank is not counted at the barrier, but asks everybody by name.
    """
    driver = founded(store)
    driver.connection.broken = True
    assert driver.ask(lambda connection: connection.read("nothing")) is None
    assert driver.connection.deadline == clock.now + 2.5, "a store may take its time"
    store.calls.clear()
    decision = driver.run(advance(driver.state, "o"), deadline=clock.now + 60)
    assert decision.record.iteration == 2
    assert store.asked("add", ":added") == 0
    assert store.asked("append", ":arrived") == 1


def test_a_decision_whose_call_timed_out_over_a_new_connection_is_followed_by_a_recovery(
    clock: Clock, store: VirtualStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The deadline passes between the decision and the wake, and the connection is replaced then.

    The store may have lost a failed vote.
    """
    driver = founded(store)
    reconnect = driver.connection.reconnect
    monkeypatch.setattr(driver.connection, "reconnect", lambda deadline: reconnect(time.monotonic() + 30))

    def late(state: object, operation: Any, reply: object) -> None:
        if operation.step == "propose_new_epoch":
            clock.now += 60
            driver.connection.broken = True

    driver.observers.append(late)
    with pytest.raises(IterationTimeoutError):
        driver.run(advance(driver.state, "f"), deadline=clock.now + 5)
    assert driver.decided(1).record.iteration == 2
    store.calls.clear()
    assert driver.run(advance(driver.state, "o"), deadline=clock.now + 60).record.iteration == 3
    assert store.asked("add", ":added") == 0


def test_a_question_is_asked_again_over_a_new_connection_where_the_old_one_had_broken_unnoticed(
    store: VirtualStore,
) -> None:
    driver = founded(store)
    store.data["word"] = "x"
    store.breaks = [("compare_set", "word")]
    assert driver.ask(lambda connection: connection.read("word")) == "x"
    store.breaks = [("compare_set", "word")] * 2
    with pytest.raises(StoreUnreachableError, match="the store does not answer: asked twice"):
        driver.ask(lambda connection: connection.read("word"))


def test_the_time_in_which_the_connection_was_broken_is_nobodys_silence(clock: Clock, store: VirtualStore) -> None:
    driver = founded(store)
    store.data[keys.heartbeat(OTHER)] = str(Beat(1, 1, 0.0))
    assert not driver.peers.suspects(OTHER)
    driver.connection.broken = True
    clock.now += 1.4
    assert driver.ask(lambda _: driver.peers.suspects(OTHER)) is False
    assert driver.failure_detector.silence(OTHER) == 0.0


# --- who this process is


def test_each_incarnation_that_a_process_takes_is_announced_once(store: VirtualStore) -> None:
    announced: list[Member] = []
    driver = driver_on(store, announced=announced)
    state = driver.state
    state.members = ()

    def steps() -> Generator[Any, object, Decision]:
        for number in (1, 1, 3, 2):  # after a store loss a number may be lower
            if number != state.me.number:
                yield Read("take", "x")
                state.me = Member(0, number, "a")
            yield Read("look", "x")
        return Decision(state.record, (), state.me)

    driver.run(steps(), deadline=store.clock.now + 1)
    assert [member.number for member in announced] == [1, 3, 2]


def test_before_it_writes_a_record_a_rank_makes_sure_that_the_store_is_its_runs(store: VirtualStore) -> None:
    driver = driver_on(store)
    driver._run_id = "mine"
    store.data[keys.RUN] = "another"
    with pytest.raises(OtherRunError, match=r"run 'mine' has lost the store at .* to run 'another'"):
        driver.run(enter(driver.state), deadline=store.clock.now + 1)
    assert keys.REGISTER not in store.data


def test_a_foreign_count_of_incarnations_is_not_counted_on_from(store: VirtualStore) -> None:
    """As a TCPStore server would do."""
    store.data[keys.incarnation(0)] = "12abc"
    driver = driver_on(store)
    with pytest.raises(CorruptStoreError, match="'rank_0_incarnation' holds '12abc', which is not a count"):
        driver.run(enter(driver.state), deadline=store.clock.now + 1)
    assert store.asked("add", keys.incarnation(0)) == 0


# --- the others


def test_a_rank_that_comes_when_all_have_left_is_told_but_no_member_is(store: VirtualStore) -> None:
    driver = founded(store, min_ranks=1)
    state = driver.state
    third = Member(2, 1, "c")
    state.members = (Listed(Member(0, 1, "older"), True), Listed(OTHER, True), Listed(third, True))
    state.min_ranks = 2
    for member in (OTHER, third):
        store.data[keys.heartbeat(member)] = LEFT
    assert driver.peers.suspects(OTHER)
    driver.peers._left.clear()
    state.is_member = False
    assert driver.peers.suspects(OTHER), "the third may live"
    state.seen = (state.me, OTHER)
    assert driver.peers.suspects(third), "enough are here"
    driver.peers._left = {OTHER}
    state.seen = (state.me,)
    with pytest.raises(CrewEndedError, match="every member of iteration 1 has left, and min_ranks is 2"):
        driver.peers.suspects(third)


def test_a_sign_that_stays_does_not_keep_a_rank_busy(clock: Clock, store: VirtualStore) -> None:
    driver = founded(store)
    store.data["over"] = "1"
    began = clock.now
    driver._left = timedelta(seconds=0.25)
    driver.state.is_member = False
    assert [driver._await(Wait("await_full", "over")) for _ in range(5)] == [True] * 5
    assert clock.now - began == pytest.approx(4 * 0.25)
    store.data["over"] = "7"
    with pytest.raises(CorruptStoreError, match="'over' holds '7', which is not the sign that an iteration is over"):
        driver._await(Wait("await_full", "over"))


def test_who_was_not_woken_before_goes_on_at_once_when_it_is(clock: Clock, store: VirtualStore) -> None:
    driver = founded(store)
    driver._left = timedelta(seconds=0.25)
    driver.state.is_member = False
    began = clock.now
    assert not driver._await(Wait("await_full", "over"))
    store.data["over"] = "1"
    assert driver._await(Wait("await_full", "over"))
    assert clock.now - began == pytest.approx(0.25)
    del store.data["over"]
    assert not driver._await(Wait("await_full", "over"))
    assert clock.now - began == pytest.approx(0.5), "and no longer than that"


def test_a_count_that_is_no_number_is_named_when_the_server_has_hung_up_on_it(
    clock: Clock, store: VirtualStore
) -> None:
    driver = founded(store)
    store.data[f"{keys.count(1)}:added"] = "abc"
    driver.connection.broken = True
    with pytest.raises(CorruptStoreError, match="holds 'abc', which is not a count"):
        driver.run(advance(driver.state, "o"), deadline=clock.now + 5)


def test_a_signature_that_came_while_somebody_waits_is_seen_at_the_next_read(clock: Clock, store: VirtualStore) -> None:
    driver = driver_on(store, size=2, join_timeout=1e9)

    def comes() -> None:
        store.data[keys.arrived(0)] += str(Signature(OTHER, "j"))
        store.meanwhile = lambda: None

    store.meanwhile = comes
    decision = driver.run(enter(driver.state), deadline=clock.now + 5)
    assert [member.rank for member, _ in decision.members] == [0, 1]

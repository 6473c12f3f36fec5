"""One connection: what is an answer, what breaks the connection, what the watchdog ends, and what the log says."""

import logging
import queue
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
import torch.distributed as dist

from coxless.errors import CorruptStoreError, StoreUnreachableError, UnfitStoreError
from coxless.protocol import keys
from coxless.protocol.operations import ConnectionBroken
from coxless.stores import connection as module
from coxless.stores import watchdog as watching
from coxless.stores.connection import Connection
from coxless.stores.outage import Outage
from coxless.stores.watchdog import Watchdog
from tests.impl.virtual import Clock, VirtualStore
from tests.project.tiers.polling import until

SHORT, LONG = timedelta(milliseconds=20), timedelta(seconds=30)


@pytest.fixture
def store() -> VirtualStore:
    return VirtualStore(Clock())


@pytest.fixture
def connection(store: VirtualStore) -> Connection:
    return Connection(store)


def raising(error: BaseException) -> Any:
    def operation(*_: object) -> None:
        raise error

    return operation


# --- what an operation says


def test_a_connection_that_broke_is_not_used_before_it_was_made_anew(
    store: VirtualStore, connection: Connection
) -> None:
    store.breaks = [("add", "k")]
    with pytest.raises(ConnectionBroken):
        connection.add("k", 1)
    store.calls.clear()
    asks: list[Callable[[], object]] = [
        lambda: connection.add("k", 1),
        lambda: connection.read("k"),
        lambda: connection.barrier("k", 1, SHORT),
    ]
    for ask in asks:
        with pytest.raises(ConnectionBroken):
            ask()
    assert store.calls == []
    connection.reconnect(time.monotonic() + 10)
    assert connection.add("k", 1) == 1


def test_after_an_exception_of_a_signal_handler_the_reply_is_not_taken_for_that_of_the_next_question(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection.store, "add", raising(KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        connection.add("k", 1)
    assert connection.broken
    assert connection.flight % 2 == 0, "nothing is in flight any more"


def test_the_end_of_a_wait_is_an_answer_and_no_other_error_is(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert not connection.wait("k", SHORT)
    assert not connection.broken
    for error in (RuntimeError("of a signal handler"), CorruptStoreError("of a key")):
        monkeypatch.setattr(connection.store, "wait", raising(error))
        with pytest.raises(type(error), match=str(error)):
            connection.wait("k", SHORT)
        with pytest.raises(type(error), match=str(error)):
            connection.barrier("k", 9, SHORT)


def test_an_error_of_the_library_is_taken_for_no_timeout_and_no_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = Connection(dist.HashStore())
    connection.arrive = raising(CorruptStoreError("the key holds 'timeout'"))
    with pytest.raises(CorruptStoreError):
        connection.barrier("k", 2, SHORT)
    monkeypatch.setattr(module, "fresh_clone", raising(UnfitStoreError("too old")))
    with pytest.raises(UnfitStoreError):
        connection.reconnect(time.monotonic() + 5)


def test_the_last_to_come_opens_the_barrier_and_nobody_before(store: VirtualStore, connection: Connection) -> None:
    assert [connection.barrier("k", 3, SHORT) for _ in range(3)] == [False, False, True]
    assert store.data == {"k:added": "3", "k:open": "1"}
    assert connection.barrier("one", 1, SHORT)


def test_what_has_no_reply_raises_nothing_and_the_next_operation_tells(
    store: VirtualStore, connection: Connection
) -> None:
    acts: list[Callable[[], None]] = [lambda: connection.set("k", "1"), lambda: connection.append("k", "1")]
    for act in acts:
        store.breaks = [("set", "k"), ("append", "k")]
        act()
        with pytest.raises(ConnectionBroken):
            connection.ping()
        connection.reconnect(time.monotonic() + 10)
        store.breaks = []


def test_bytes_that_are_no_text_are_an_error_that_names_the_key(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection.store, "compare_set", lambda *_: b"\xff")
    asks: list[Callable[[], object]] = [
        lambda: connection.read("k"),
        lambda: connection.compare_set("k", "", "x"),
        lambda: connection.claim("", "x"),
    ]
    for ask in asks:
        with pytest.raises(CorruptStoreError, match="which is not text in ASCII"):
            ask()


def test_a_key_that_holds_the_question_itself_is_not_missing(store: VirtualStore, connection: Connection) -> None:
    store.data["k"] = keys.PROBE
    assert connection.read_surely("k") == keys.PROBE
    assert connection.read_surely("missing") is None


def test_a_look_at_an_empty_count_tells_it_from_a_missing_one(store: VirtualStore, connection: Connection) -> None:
    assert connection.peek("k") is None
    store.data["k"] = ""
    assert connection.peek("k") == ""
    assert store.asked("compare_set", "k") == 0, "that would let through whoever waits there"


# --- whose keys


def test_every_key_is_that_of_the_run_but_the_one_that_names_it(store: VirtualStore, connection: Connection) -> None:
    connection.prefix = "mine/"
    connection.add("a", 1)
    connection.set("b", "1")
    connection.append("c", "1")
    connection.compare_set("d", "", "1")
    connection.barrier("e", 1, SHORT)
    assert connection.claim("", "run") == "run"
    held = {"mine/a", "mine/b", "mine/c", "mine/d", "mine/e:added", "mine/e:open"}
    assert set(store.data) == {*held, keys.RUN}
    assert [connection.read(key) for key in "abcd"] == ["1"] * 4
    assert connection.peek("a") == "1"
    assert connection.wait("a", SHORT)
    store.data["other/a"] = store.data["a"] = "2"
    assert sorted(connection.list_keys()) == ["a", "b", "c", "d", "e:added", "e:open"]
    with connection.within("other/"):
        assert connection.read("a") == "2"
    assert connection.read("a") == "1"
    for key in ("a", "b", "c", "d"):
        connection.delete(key)
    assert set(store.data) == {"mine/e:added", "mine/e:open", keys.RUN, "other/a", "a"}


def test_a_count_is_deleted_with_the_key_that_opens_it(store: VirtualStore, connection: Connection) -> None:
    connection.barrier(keys.count(3), 1, SHORT)
    connection.delete(keys.count(3))
    assert store.data == {}


def test_who_meets_otherwise_than_the_crew_is_refused(store: VirtualStore, connection: Connection) -> None:
    connection.agree_on_barrier()
    connection.agree_on_barrier()
    assert store.data == {keys.BARRIER_KIND: keys.EMULATED}
    store.data[keys.BARRIER_KIND] = keys.COMMAND
    with pytest.raises(
        UnfitStoreError, match=r"the other ranks .* meet by TCPStore's barrier command, this one .* without it"
    ):
        connection.agree_on_barrier()


# --- connecting


def test_an_attempt_that_has_not_ended_is_taken_up_by_the_next_call(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers, attempts = threading.Event(), []

    def slow(origin: Any) -> Any:
        attempts.append(origin)
        answers.wait(30)
        return origin

    monkeypatch.setattr(module, "fresh_clone", slow)
    connection.broken = True
    for _ in range(3):
        with pytest.raises(
            StoreUnreachableError, match="cannot be reached: it accepts connections but does not answer"
        ):
            connection.reconnect(time.monotonic())
    answers.set()
    connection.reconnect(time.monotonic() + 30)
    assert len(attempts) == 1
    assert not connection.broken


def test_nothing_is_read_from_a_store_that_refuses_writes(store):
    """No heartbeat gets there, so those that it holds would make all ranks look dead."""
    refusal = []
    store.refuses_writes = lambda: "".join(refusal)
    connection = Connection(store)
    connection.set("beat", "1")
    assert connection.read("beat") == "1"
    refusal.append("etcd is full")
    with pytest.raises(ConnectionBroken):
        connection.read("beat")


def test_an_attempt_that_succeeds_after_the_close_is_closed_too(connection, monkeypatch):
    """An EtcdStore that nobody closes renews the lease of its run."""
    answers, closed = queue.SimpleQueue(), queue.SimpleQueue()
    monkeypatch.setattr(module, "fresh_clone", lambda origin: answers.get(timeout=30))
    with pytest.raises(StoreUnreachableError):
        connection.reconnect(time.monotonic())
    connection.close()
    answers.put(SimpleNamespace(close=lambda: closed.put("the late store")))
    assert closed.get(timeout=10) == "the late store"


def test_a_store_that_is_not_there_yet_is_asked_again_until_the_deadline(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = [dist.DistNetworkError("refused\nat some place"), OSError("refused too")]

    def starting(origin: Any) -> Any:
        if refusals:
            raise refusals.pop()
        return origin

    monkeypatch.setattr(module, "fresh_clone", starting)
    connection.reconnect(time.monotonic() + 30)
    assert not refusals
    clock = Clock().installed(monkeypatch, "stores.connection", "stores.blocking_calls")
    monkeypatch.setattr(module, "fresh_clone", raising(dist.DistNetworkError("refused\nat some place")))
    deadline = clock.now + 0.2
    with pytest.raises(StoreUnreachableError, match=r"cannot be reached: refused$"):
        connection.reconnect(deadline)
    assert clock.now == pytest.approx(deadline)


def test_a_client_has_a_time_limit_of_its_own(store: VirtualStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Torch's is five minutes, for each attempt to connect."""
    given: list[timedelta] = []
    monkeypatch.setattr(store, "set_timeout", given.append)
    Connection(store)
    assert given == [timedelta(seconds=2)]


def test_a_connection_that_is_closed_is_used_no_more(store: VirtualStore, connection: Connection) -> None:
    connection.close()
    connection.close()
    with pytest.raises(ConnectionBroken):
        connection.read("k")
    connection.shut_down()


# --- the watchdog


class InFlight:
    """What the watchdog looks at."""

    def __init__(self, *, reply_limit: float = 1e9, deadline: float = 1e99, busy: bool = False) -> None:
        self.reply_limit, self.deadline, self.is_stale = reply_limit, deadline, False
        self.broken = False
        self._flight, self._busy = 1, busy
        self.looks = 0
        self.freed = threading.Event()
        self.silent = -1.0

    @property
    def flight(self) -> int:
        self.looks += 1
        self._flight += 2 * self._busy  # another operation each time
        return self._flight

    def shut_down(self, silent: float = 0.0) -> None:
        self.silent, self.broken = silent, True
        self.freed.set()


def test_the_watchdog_ends_what_is_overdue_and_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "_TICK", 0.001)
    watchdog = Watchdog()
    late, hopeless = InFlight(reply_limit=0.0075), InFlight(deadline=0.0)
    patient, busy, idle = (
        InFlight(),
        InFlight(reply_limit=0.0075, deadline=0.0, busy=True),
        InFlight(reply_limit=0.0, deadline=0.0),
    )
    idle._flight = 2
    every: list[Any] = [late, hopeless, patient, busy, idle]
    for one in every:
        watchdog.watch(one)
    assert late.freed.wait(10)
    assert late.silent == pytest.approx(0.008), "after so many ticks"
    assert hopeless.freed.wait(10)
    assert hopeless.silent == pytest.approx(0.002), "a store that answers gets to"
    until(lambda: min(one.looks for one in every) >= 50)
    assert not any(one.freed.is_set() for one in (patient, busy, idle))
    for one in every:
        watchdog.forget(one)


def test_a_wait_that_ends_at_the_deadline_gets_its_reply(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a store that works is called unreachable, whenever the watchdog looks in that very moment."""

    class Waiting(InFlight):
        @property
        def flight(self) -> int:
            self.looks += 1
            if self.looks == 5:
                self.deadline = 0.0
            return 1 if self.looks <= 5 else 2

    monkeypatch.setattr(watching, "_TICK", 0.001)
    watchdog, waiting = Watchdog(), Waiting()
    watchdog.watch(waiting)
    until(lambda: waiting.looks >= 10)
    watchdog.forget(waiting)
    assert not waiting.freed.is_set()


def test_at_the_end_of_the_process_whatever_is_in_flight_is_freed() -> None:
    watchdog = Watchdog()
    one: Any = InFlight()
    watchdog.watch(one)
    assert watchdog.in_flight()
    watchdog.free_all()
    assert one.freed.is_set()
    watchdog.forget(one)
    assert not watchdog.in_flight()


# --- what the log says of an outage


def test_an_outage_is_two_lines_whatever_number_of_connections_notice_it(caplog: pytest.LogCaptureFixture) -> None:
    outage = Outage()
    asked = time.monotonic()
    for _ in range(3):
        outage.noticed("host:1", asked, "no answer for 2.6 s")
    for _ in range(3):
        outage.over("host:1")
    lines = [record.getMessage() for record in caplog.records]
    assert lines[0] == "the store at host:1 is away (no answer for 2.6 s): waiting for it"
    assert lines[1].startswith("the store at host:1 is back, after ")
    assert len(lines) == 2


def test_a_connection_that_notices_late_does_not_announce_an_outage_that_is_over(
    caplog: pytest.LogCaptureFixture,
) -> None:
    outage = Outage()
    asked = time.monotonic()
    outage.noticed("host:1", asked, "connection refused")
    outage.over("host:1")
    outage.noticed("host:1", asked, "no answer")
    assert len(caplog.records) == 2
    outage.noticed("host:1", time.monotonic() + 1, "connection refused")
    assert len(caplog.records) == 3, "another one"


def test_connections_of_no_interest_are_quiet(caplog: pytest.LogCaptureFixture) -> None:
    outage = Outage(logging.DEBUG)
    outage.noticed("host:1", time.monotonic(), "connection refused")
    outage.over("host:1")
    assert not [record for record in caplog.records if record.levelno > logging.DEBUG]


def test_a_call_that_its_deadline_ends_is_no_outage(caplog: pytest.LogCaptureFixture) -> None:
    connection = Connection(dist.HashStore())
    connection.shut_down(0.9)
    connection.shut_down()
    assert not caplog.records
    connection.shut_down(2.6)
    assert [record.getMessage() for record in caplog.records] == [
        "the store at HashStore is away (no answer for 2.6 s): waiting for it"
    ]

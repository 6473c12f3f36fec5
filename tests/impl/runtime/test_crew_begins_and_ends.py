"""What a crew does when it is joined, when an epoch begins and when it is left, and what a failed join leaves."""

import gc
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
import torch.distributed as dist

import coxless
from coxless.errors import (
    CoxlessError,
    IterationTimeoutError,
    OtherRunError,
    PeerUnreachableError,
    StoreUnreachableError,
    UnfitStoreError,
)
from coxless.launcher.events import Event, Kind
from coxless.protocol import advance, enter, keys
from coxless.runtime.config import Timing, World
from coxless.runtime.driver import Driver
from coxless.runtime.run_identity import Claim
from coxless.stores.connection import Connection
from coxless.stores.server import StoreServer
from coxless.stores.watchdog import SignalWakeup
from tests.conftest import NewRun
from tests.forked import Forked
from tests.impl.crews import in_threads, inside
from tests.impl.virtual import Clock, VirtualStore, driver_on
from tests.project.tiers.polling import until


def test_a_store_of_an_unknown_kind_is_refused_before_anything_is_written_to_it() -> None:
    store = VirtualStore(Clock())
    with pytest.raises(UnfitStoreError, match="VirtualStore is not known to wake its waiters"):
        coxless.join(store, rank=0, world_size=1)
    assert store.calls == []


def test_a_crew_that_meets_in_another_way_is_not_joined() -> None:
    store = dist.HashStore()
    inside(store).set(keys.BARRIER_KIND, keys.COMMAND)
    with pytest.raises(UnfitStoreError, match="use one version of torch"):
        coxless.join(store, rank=0, world_size=1)


def test_while_another_run_may_live_the_store_is_asked_now_and_then(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coxless.runtime.crew.crew.POLL_INTERVAL", 0.05)
    looks: list[float] = []

    def settle(self: Claim) -> str | None:
        looks.append(time.monotonic())
        return "mine" if len(looks) == 4 else None

    monkeypatch.setattr(Claim, "settle", settle)
    with coxless.join(dist.HashStore(), rank=0, world_size=1) as crew:
        assert crew.run_id == "mine"
    assert len(looks) == 4
    assert looks[-1] - looks[0] >= 0.15


@pytest.mark.parametrize(("settling", "left"), [(0, 10), (4, 6), (11, 0)])
def test_the_second_connection_has_the_time_that_is_left(
    monkeypatch: pytest.MonkeyPatch, settling: int, left: int
) -> None:
    clock = Clock().installed(monkeypatch, "runtime.crew.crew")
    clock.now = 1.5
    connect = Mock(side_effect=[Mock(broken=False), StoreUnreachableError("away")])
    monkeypatch.setattr("coxless.runtime.crew.crew.Connection", connect)
    monkeypatch.setattr(Driver, "ask", lambda *_: "mine")
    monkeypatch.setattr(Driver, "belong_to", lambda *_, **__: clock.sleep(settling))
    timing = Timing(*(timedelta(seconds=each) for each in (5, 30, 0.25, 300, 600)))
    with pytest.raises(StoreUnreachableError):
        coxless.Crew(dist.HashStore(), World(0, 1, 1), timing)
    assert [each.kwargs["limit"].total_seconds() for each in connect.call_args_list] == [10, left]


def test_a_wrong_interface_is_refused_before_connecting_and_only_if_peers_are_watched(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "nowhere0")
    monkeypatch.setattr("coxless.runtime.crew.joining._join", lambda *_: "a crew")
    assert coxless.join(dist.HashStore(), rank=0, world_size=1) == "a crew"
    with pytest.raises(PeerUnreachableError, match="has no interface 'nowhere0'"):
        coxless.join(dist.HashStore(), rank=0, world_size=1, watch_peers=True)


def test_an_epoch_begins_with_its_first_iteration_and_with_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[int] = []
    with coxless.join(dist.HashStore(), rank=0, world_size=1) as crew:
        monkeypatch.setattr(crew, "_begin_epoch", lambda iteration, *_: begun.append(iteration.number))
        for ok in (True, True, False, True, False):
            crew.advance(ok, holds=True)
    assert begun == [1, 3, 5], "after a failed step the members meet anew"


def test_whoever_has_left_holds_no_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    crew = coxless.join(dist.HashStore(), rank=0, world_size=1)
    crew.advance()
    crew.leave()
    assert crew._driver.connection.broken
    assert crew._housekeeper._connection.broken


# --- a crew that cannot be joined


def held() -> set[object]:
    """The threads of this process, and its descriptors with what they refer to. The watchdog never ends."""
    threads = {each for each in threading.enumerate() if each.name != "coxless-watchdog"}
    links = [Path(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")]
    return threads | {(link.name, os.readlink(link)) for link in links if link.is_symlink()}


def raising(error: BaseException) -> Callable[..., Any]:
    def raises(*_: object, **__: object) -> Any:
        raise type(error)(*error.args)  # a new one: an error that is kept keeps every frame that it came through

    return raises


class Connections:
    """Replaces the class `Connection` in the crew, and keeps every connection that was made."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.made: list[Connection] = []
        self.fail_at = 0
        """Which one cannot be made, counted from 1."""
        monkeypatch.setattr("coxless.runtime.crew.crew.Connection", self)

    def __call__(self, *arguments: Any, **options: Any) -> Connection:
        if self.fail_at == len(self.made) + 1:
            raise StoreUnreachableError("away")
        self.made.append(Connection(*arguments, **options))
        return self.made[-1]

    agree_on_barrier = staticmethod(Connection.agree_on_barrier)


class Failure(NamedTuple):
    error: type[BaseException]
    connections: int
    """How many are open when it strikes."""
    prepare: Callable[[pytest.MonkeyPatch, Connections], None]


def at_connection(number: int) -> Callable[[pytest.MonkeyPatch, Connections], None]:
    return lambda patch, connections: setattr(connections, "fail_at", number)


def at(name: str, error: BaseException) -> Callable[[pytest.MonkeyPatch, Connections], None]:
    return lambda patch, connections: patch.setattr(name, raising(error))


SETTLE = "coxless.runtime.run_identity.Claim.settle"
FAILURES = {
    "a bad fault": Failure(ValueError, 0, lambda patch, _: patch.setenv("COXLESS_FAULT", "nowhere")),
    "a bad limit of the recording": Failure(
        CoxlessError, 0, lambda patch, _: patch.setenv("COXLESS_TRACE_LIMIT", "many")
    ),
    "no first connection": Failure(StoreUnreachableError, 0, at_connection(1)),
    "another run": Failure(OtherRunError, 1, at(SETTLE, OtherRunError("theirs"))),
    "Ctrl-C": Failure(KeyboardInterrupt, 1, at(SETTLE, KeyboardInterrupt())),
    "another barrier": Failure(
        UnfitStoreError, 1, lambda _, connections: setattr(connections, "agree_on_barrier", raising(UnfitStoreError()))
    ),
    "no second connection": Failure(StoreUnreachableError, 1, at_connection(2)),
    "no housekeeper": Failure(MemoryError, 2, at("coxless.runtime.crew.crew.Housekeeper", MemoryError())),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "failure",
    [
        pytest.param(each, marks=[pytest.mark.long] * (each not in ("no first connection", "another run")))
        for each in FAILURES
    ],
)
def test_a_crew_that_cannot_be_joined_leaves_nothing_open(server: StoreServer, tmp_path: Path, failure: str) -> None:
    # In a new process: here, an attempt to connect that an earlier test has abandoned opens a socket for each retry.
    code = f"import sys; from {__name__} import fail_to_join; fail_to_join(*sys.argv[1:])"
    command = [sys.executable, "-c", code, server.address, str(tmp_path), failure]
    assert Forked(command, cwd=Path(__file__).parents[3]).wait(60) == 0


def fail_to_join(address: str, folder: str, failure: str) -> None:
    store, monkeypatch = coxless.connect(address), pytest.MonkeyPatch()
    Connection(store).close()  # starts the watchdog, which stays
    monkeypatch.setenv("COXLESS_TRACE", folder)
    connections, (error, opened, prepare) = Connections(monkeypatch), FAILURES[failure]
    prepare(monkeypatch, connections)
    gc.collect()
    before = held()
    with pytest.raises(error):
        coxless.join(store, rank=0, world_size=1)
    assert [connection.broken for connection in connections.made] == [True] * opened
    connections.made.clear()
    # A thread that has made its connection may still refer to it, and torch closes the socket only when nothing does.
    until(lambda: held() <= before, lambda: held() - before, seconds=30, meanwhile=gc.collect)


@pytest.mark.parametrize("failure", ["no second connection", "another run"])
def test_a_crew_that_cannot_be_joined_keeps_no_lease_in_etcd(
    new_run: NewRun, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    connections, (error, _, prepare) = Connections(monkeypatch), FAILURES[failure]
    prepare(monkeypatch, connections)
    address, before = new_run(), set(threading.enumerate())
    with pytest.raises(error):
        coxless.join(address, rank=0, world_size=1)
    until(
        lambda: not any(each.name == "coxless-etcd-lease" for each in set(threading.enumerate()) - before),
        "the thread that renews the lease goes on",
    )


def test_a_store_that_is_back_at_the_deadline_may_have_lost_what_was_said(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock().installed(monkeypatch, "runtime.driver", "runtime.peers")
    store = VirtualStore(clock)
    driver: Driver = driver_on(store, patience=timedelta(seconds=0.25))
    driver.run(enter(driver.state), deadline=clock.now + 9)
    reconnect = driver.connection.reconnect

    def at_last(deadline: float) -> None:
        reconnect(time.monotonic() + 30)

    monkeypatch.setattr(driver.connection, "reconnect", at_last)
    driver.connection.broken = True
    store.calls.clear()
    with pytest.raises(IterationTimeoutError):
        driver.run(advance(driver.state, "o"), deadline=clock.now - 1)
    decision: Any = driver.run(None, deadline=clock.now + 9)
    assert decision.record.iteration == 2
    assert store.asked("add", ":added") == 0, "it asks everybody by name"


@pytest.mark.parametrize("error", [dist.DistNetworkError("cut"), RuntimeError("full"), dist.DistError("refused")])
def test_heartbeats_go_on_after_whatever_a_store_has_raised(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    with coxless.join(dist.HashStore(), rank=0, world_size=1, heartbeat_interval=timedelta(milliseconds=5)) as crew:
        crew.advance()
        connection, failed = crew._housekeeper._connection, threading.Event()
        store = connection.store

        class Failing:
            def __getattr__(self, name: str) -> Any:
                failed.set()
                raise type(error)(
                    *error.args
                )  # a new one: an error that is kept keeps every frame that it came through

        connection.store = Failing()
        assert failed.wait(30)
        connection.store = store
        beats = crew._housekeeper._beats
        until(lambda: crew._housekeeper._beats >= beats + 3, "no more heartbeats")


def test_a_rank_that_chooses_nothing_is_suspected_after_half_a_minute_and_waited_for_at_founding_for_five() -> None:
    """All ranks have the same defaults, and docs/operate.md names them."""
    timing = coxless.join(dist.HashStore(), rank=0, world_size=1).timing
    assert timing == Timing(
        heartbeat_interval=timedelta(seconds=5),
        heartbeat_timeout=timedelta(seconds=30),
        patience=timedelta(seconds=0.25),
        join_timeout=timedelta(minutes=5),
        timeout=timedelta(minutes=10),
        stall_timeout=None,
    )


def test_a_crew_can_be_joined_and_left_in_any_thread() -> None:
    """Only the main thread can handle signals."""

    def body(_: int) -> int:
        SignalWakeup().install()
        with coxless.join(dist.HashStore(), rank=0, world_size=1) as crew:
            return crew.advance().number

    assert in_threads(2, body) == [1, 1]


UNGUARDED = """
import multiprocessing, coxless
with coxless.join("file://{store}", rank=0, world_size=1) as crew:
    crew.advance()
    (worker := multiprocessing.get_context("{method}").Process(target=int)).start()
    worker.join()
    print(worker.exitcode, crew.advance().number)
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_worker_that_imports_an_unguarded_script_is_refused_and_does_not_replace_its_rank(tmp_path, method):
    (script := tmp_path / "train.py").write_text(UNGUARDED.format(store=tmp_path / "store", method=method))
    ended = subprocess.run([sys.executable, script], capture_output=True, text=True, check=False)
    assert "calls coxless.join again: put the training under" in ended.stderr
    assert "ReplacedError" not in ended.stderr
    assert ended.stdout == "1 2\n", ended.stderr


@pytest.mark.slow
def test_a_signal_without_a_name_is_told_by_its_number() -> None:
    assert str(Event(Kind.EXITED, 0.0, rank=2, signal=60)) == "rank 2 ended by signal 60"

"""Calls that block: how long the caller waits, and how a process ends while its threads wait for the store."""

import queue
import subprocess
import sys
import threading
import time
from typing import Any

import pytest

from coxless.errors import CollectiveError
from coxless.stores import blocking_calls
from coxless.stores.blocking_calls import Attempt
from coxless.stores.connect import connect
from coxless.stores.server import StoreServer
from coxless.training.group.epoch_group import open_group
from coxless.training.group.pending_work import Background
from tests.impl.virtual import Clock
from tests.project.tiers.polling import until


def test_an_attempt_ends_with_what_the_action_did_and_nobody_waits_longer_than_he_wants() -> None:
    go = threading.Event()
    slow = Attempt(lambda: go.wait(10))
    assert not slow.ended(0)
    assert not slow.ended(-1)
    go.set()
    assert slow.ended(30)
    assert slow.result() is True

    def fails() -> None:
        raise SystemExit("of a thread")

    failed = Attempt(fails)
    assert failed.ended(30)
    with pytest.raises(SystemExit, match="of a thread"):
        failed.result()


def test_the_end_of_the_process_waits_for_what_is_in_flight_but_not_for_ever(monkeypatch) -> None:
    ends: list[Any] = []
    monkeypatch.setattr("atexit.register", ends.append)
    clock = Clock().installed(monkeypatch, "stores.blocking_calls")
    order: list[str] = []
    flights = [True, True, False]

    def in_flight() -> bool:
        order.append("look")
        assert len(order) < 2000, "no end"
        return flights.pop(0) if flights else True

    blocking_calls.at_end(lambda: order.append("free"), in_flight)
    began = clock.now
    ends[0]()
    assert order == ["free", "look", "look", "look"]
    assert clock.now - began < 0.1
    ends[0]()
    assert clock.now - began == pytest.approx(2, abs=0.1)


def test_the_end_of_the_process_waits_for_threads_that_are_inside_torch(monkeypatch) -> None:
    monkeypatch.setattr(blocking_calls, "EXIT_LIMIT", 0.2)
    go = threading.Event()
    blocking_calls.start_in_torch(lambda: go.wait(30), "slow")
    began = time.monotonic()
    blocking_calls._wait_for_threads()
    assert time.monotonic() - began >= 0.2
    go.set()
    monkeypatch.setattr(blocking_calls, "EXIT_LIMIT", 30.0)
    blocking_calls._wait_for_threads()
    assert "slow" not in [thread.name for thread in threading.enumerate()]


def test_the_end_of_the_process_waits_for_a_timeout_that_would_fall_into_the_shutdown(monkeypatch):
    monkeypatch.setattr(blocking_calls, "EXIT_LIMIT", 0.0)
    go = threading.Event()
    blocking_calls.start_in_torch(lambda: go.wait(0.3), "times out soon", 0.3)
    blocking_calls.start_in_torch(lambda: go.wait(300), "times out later", 300)
    blocking_calls._wait_for_threads()
    names = {thread.name for thread in threading.enumerate()}
    go.set()
    assert names & {"times out soon", "times out later"} == {"times out later"}


def test_an_abandoned_rendezvous_does_not_stay_in_the_store_until_its_timeout(server):
    with pytest.raises(CollectiveError):
        open_group(connect(server.address), "left", 0, 2, watch=lambda: "gone", background=Background())
    until(lambda: "coxless-group-left" not in [thread.name for thread in threading.enumerate()])


# --- real processes

# The shutdown of the interpreter is slowed down, as in a large program, so that the call returns during it.
SCRIPT = """
import sys, threading, time
from datetime import timedelta
import coxless
from coxless.stores.blocking_calls import Attempt
from coxless.stores.connection import Connection
store = coxless.connect(sys.argv[1])
waiting = threading.Event()

def wait_at_store():
    waiting.set()
    store_wait()

class Slow:
    def __del__(self):
        time.sleep(2)

{how}
waiting.wait()
time.sleep(0.2)
sys.modules["slow end"] = Slow()
"""
CONNECTION = """
connection = Connection(store)
store_wait = lambda: connection.wait("never", timedelta(seconds=1.2))
threading.Thread(target=wait_at_store, daemon=True).start()
"""
ATTEMPT = """
client = store.clone()
store_wait = lambda: client.wait(["never"], timedelta(seconds=1.2))
Attempt(wait_at_store)
"""
RENDEZVOUS = """
from coxless.stores import blocking_calls
from coxless.training.group.epoch_group import open_group
from coxless.training.group.pending_work import Background
blocking_calls.EXIT_LIMIT = 0.05
try:
    open_group(store, "e", 0, 2, watch=lambda: "gone", background=Background(), timeout=timedelta(seconds=1.8))
except coxless.errors.CollectiveError:
    waiting.set()
"""


def end_of(server: StoreServer, how: str) -> int:
    command = [sys.executable, "-c", SCRIPT.replace("{how}", how), server.address]
    return subprocess.run(command, capture_output=True, timeout=60, check=False).returncode


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(
    "how",
    [CONNECTION, ATTEMPT, RENDEZVOUS],
    ids=["an operation", "a connection that is being made", "an abandoned rendezvous that times out during the exit"],
)
def test_the_process_ends_well_while_the_library_waits(server: StoreServer, how: str) -> None:
    assert end_of(server, how) == 0


@pytest.mark.parametrize("ended_before", [True, False])
def test_the_result_of_an_abandoned_attempt_is_closed(ended_before: bool) -> None:
    answers, closed = queue.SimpleQueue[str](), queue.SimpleQueue[str]()
    attempt = Attempt(answers.get)
    if ended_before:
        answers.put("a store")
        assert attempt.ended(10)
    attempt.abandon(closed.put)
    answers.put("a store")
    assert closed.get(timeout=10) == "a store" and closed.empty()

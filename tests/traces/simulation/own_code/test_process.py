"""A simulated process behaves as a real one does."""

import os
import select
import signal
import sys
import threading
import time
from datetime import timedelta
from pathlib import Path

import pytest
from torch.distributed import DistStoreError, TCPStore

from coxless_traces import CodeFailure, check_code
from tests.traces.simulation.own_code import programs
from tests.traces.simulation.own_code.test_check_code import elsewhere, failure, real_store  # noqa: F401

pytestmark = pytest.mark.slow


def lists_a_started_thread(_):
    go = threading.Event()
    thread = threading.Thread(target=go.wait)
    thread.start()
    before = thread in threading.enumerate()
    go.set()
    thread.join()
    return before, thread in threading.enumerate()


def passes(clock, sleep):
    began = clock()
    sleep(0.02)
    return clock() - began > 0.019


FACTS = {
    "a free lock is released": lambda _: threading.Lock().release(),
    "a lock has a negative timeout": lambda _: threading.Lock().acquire(timeout=-0.5),
    "a lock that does not block has a timeout": lambda _: threading.Lock().acquire(False, 1),
    "Lock is a type": lambda _: (bool(threading.Lock | None), isinstance(threading.Lock(), threading.Lock)),
    "the main thread's ident": lambda _: threading.main_thread().ident == threading.get_ident(),
    "enumerate": lists_a_started_thread,
    "clock_gettime": lambda _: passes(lambda: time.clock_gettime(time.CLOCK_MONOTONIC), time.sleep),
    "select sleeps": lambda _: passes(time.monotonic, lambda seconds: select.select([], [], [], seconds)),
    "localtime": lambda _: abs(time.mktime(time.localtime()) - time.time()) < 600,
    "strftime": lambda _: abs(int(time.strftime("%s")) - time.time()) < 600,
    "an integer in environ": lambda _: os.environ.update(NUMBER=1),
    "the store's class": lambda store: isinstance(store, TCPStore),
}


def outcome(fact, store):
    try:
        return fact(store)
    except (RuntimeError, TypeError, ValueError) as error:
        return type(error)


def simulated(fact):
    seen = []

    def train(store, rank, size):
        seen.append(outcome(fact, store))
        yield store.add("number", 1)

    check_code(train, ranks=1, max_examples=1)
    return seen[0]


@pytest.mark.parametrize("fact", FACTS.values(), ids=FACTS)
def test_the_standard_library_answers_as_outside(fact):
    assert simulated(fact) == outcome(fact, real_store())


def test_a_timeout_of_zero_expires_although_the_key_is_there_and_its_trace_replays():
    def train(store, rank, size):
        store.set("there", "1")
        store.wait(["there"], timedelta(0))
        yield 1

    assert DistStoreError.__name__ in failure(train).wrong


@pytest.mark.parametrize("end", [lambda: os._exit(0), lambda: threading.Thread(target=os._exit, args=(0,)).start()])
def test_os_exit_ends_all_threads_and_runs_no_finally(end):
    def train(store, rank, size):
        try:
            yield store.add("number", 1)
            end()
            time.sleep(1)
        finally:
            store.set("farewell", "")

    check_code(train, ranks=1, max_examples=1, properties=[lambda history: "farewell" not in history.store])


def test_a_rank_that_kills_itself_without_a_reason_fails():
    def train(store, rank, size):
        for number in programs.starts_from_zero(store, rank, size):
            yield number
            if store.add("starts", 0) == 0 and number == 1 and time.monotonic() > 0.05:
                os.kill(os.getpid(), signal.SIGKILL)

    assert "exits at once with code -9" in failure(train, max_examples=100).wrong


PACKAGE = """
STATE = {}

def meet(name):
    STATE["store"].set(f"{name}/{STATE['rank']}", "")
    STATE["store"].wait([f"{name}/{each}" for each in range(2)])
"""
JOB = """
import meeting

def train(store, rank, size):
    meeting.STATE.update(store=store, rank=rank)
    for number in range(5):
        meeting.meet(number)
        yield number
"""


@pytest.fixture(params=["src", "lib/site-packages"])
def package(request, tmp_path, monkeypatch):
    for name, text in ((f"{request.param}/meeting/__init__.py", PACKAGE), ("checks/job.py", JOB)):
        Path(name).parent.mkdir(parents=True)
        Path(name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path / request.param)
    yield
    sys.modules.pop("meeting", None)


@pytest.mark.usefixtures("package")
def test_each_rank_has_its_own_variables_of_a_package_that_calls_the_store():
    assert check_code("checks/job.py:train", max_examples=10).startswith("None of 10 runs failed")


@pytest.mark.usefixtures("package")
def test_a_failure_names_the_package_that_the_ranks_of_a_closure_share():
    names = {"__name__": "__main__"}
    exec(JOB, names)
    with pytest.raises(CodeFailure, match="The ranks share the global variables of meeting"):
        check_code(names["train"])

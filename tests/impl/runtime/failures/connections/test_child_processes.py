"""A rank has child processes, such as DataLoader workers. Their forks, signals and exits cost it nothing."""

import os
import signal
import subprocess
import sys
import threading
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

import coxless
from coxless.protocol.operations import ConnectionBroken
from coxless.stores.connection import Connection
from coxless.stores.watchdog import Watchdog
from coxless.training import Background, open_group

pytestmark = pytest.mark.usefixtures("loopback")


def wait_through(address, number):
    """Whether a wait for a missing key succeeds, when the signal comes after 0.1 s and the key after 1 s."""
    store = coxless.connect(address)
    connection = Connection(store)
    handler = signal.signal(number, lambda *_: None)
    timers = [threading.Timer(0.1, os.kill, (os.getpid(), number)), threading.Timer(1.0, store.set, ("late", "1"))]
    try:
        time.sleep(0.6)  # the watchdog has followed up the signals of earlier tests
        for timer in timers:
            timer.start()
        return connection.wait("late", timedelta(seconds=30))
    finally:
        for timer in timers:
            timer.join()
        signal.signal(number, handler)
        connection.close()


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGCHLD, signal.SIGWINCH], ids=lambda number: number.name)
def test_a_notification_does_not_break_a_connection_that_waits(address, number):
    assert wait_through(address, number)


@pytest.mark.slow
def test_another_signal_frees_the_wait_so_that_its_handler_can_run(address):
    with pytest.raises(ConnectionBroken):
        wait_through(address, signal.SIGUSR1)


def run(folder, script, *arguments):
    (folder / "script.py").write_text(script)
    done = subprocess.run(
        [sys.executable, *arguments, "script.py"], cwd=folder, capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


SIGNALLED_CHILD = """
import os, signal, threading, time
from datetime import timedelta
from coxless.stores.connection import Connection
from coxless.stores.listening import bind, listen

store = listen(bind("127.0.0.1", 0), "127.0.0.1")
connection = Connection(store)
signal.signal(signal.SIGUSR1, lambda *_: None)
if not os.fork():
    time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGUSR1)
    signal.alarm(20)
    raise SystemExit  # with the exit handlers and destructors of a copy of its parent
threading.Timer(1.2, store.set, ("late", "1")).start()
print(connection.wait("late", timedelta(seconds=30)), os.wait()[1])
"""


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_a_child_that_gets_a_signal_and_exits_does_its_parent_no_harm(tmp_path):
    assert run(tmp_path, SIGNALLED_CHILD) == "True 0\n"


def test_a_child_stops_writing_its_signals_to_its_parent():
    """In a real fork asyncio does that too, if it is imported."""
    watchdog, before = Watchdog(), signal.set_wakeup_fd(-1)
    try:
        watchdog._signals.install()
        installed = signal.set_wakeup_fd(-1)
        assert installed != -1
        signal.set_wakeup_fd(installed)
        watchdog.after_fork()
        assert signal.set_wakeup_fd(-1) == -1
    finally:
        signal.set_wakeup_fd(before)


FORKING_RANK = """
import os, signal, sys
import coxless, torch
from coxless.training import DataParallel

model = torch.nn.Linear(2, 2)
with coxless.join_from_env() as crew:
    for step in DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.1)).steps(4):
        model(torch.ones(2)).sum().backward()
        if step.position == 1:
            loader = torch.utils.data.DataLoader(range(4), batch_size=2, num_workers=2, multiprocessing_context="fork")
            print("loaded", [batch.tolist() for batch in loader])
        if step.position == 2:
            if not (child := os.fork()):
                signal.alarm(20)
                sys.exit(0)
            print("child", os.waitpid(child, 0)[1])
    print("iteration", step.iteration.number, "of", step.size, "ranks")
"""


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.parametrize("store", ["tcp", "etcd"])
@pytest.mark.long
def test_ranks_that_fork_in_a_step_repeat_no_step_and_their_children_end(tmp_path, request, store):
    where = ["--store", request.getfixturevalue("new_run")()] if store == "etcd" else []
    told = run(tmp_path, FORKING_RANK, "-m", "coxless", "run", "--ranks=2", "--restarts=0", *where)
    for line in ("loaded [[0, 1], [2, 3]]", "child 0", "iteration 4 of 2 ranks"):
        assert told.count(f"] {line}\n") == 2, told


CHILD_WITH_A_GROUP = """
import os, signal
from concurrent.futures import ThreadPoolExecutor
import coxless, torch
from coxless.training import Background, open_group

store = torch.distributed.HashStore()
with ThreadPoolExecutor(2) as pool:
    groups = list(pool.map(lambda i: open_group(store, "e", i, 2, watch=lambda: None, background=Background()), (0, 1)))
if not os.fork():
    signal.alarm(20)
    for group in groups:
        group.close(last=True)  # else a thread drops it, and the exit does not wait for that
    os._exit(0)
print(os.wait()[1])
"""


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_a_child_that_drops_its_parents_group_does_not_wait_for_its_threads(tmp_path):
    assert run(tmp_path, CHILD_WITH_A_GROUP) == "0\n"


@pytest.mark.slow
def test_the_destructor_of_a_group_releases_the_gil():
    """It joins Gloo's threads, and one of them may need the GIL to free a tensor.

    Here it waits for an all-reduce that only another Python thread can complete.
    """
    store, options = dist.HashStore(), {"watch": lambda: None, "timeout": timedelta(seconds=20)}
    other = []

    def late():
        group = open_group(store, "e", 1, 2, background=Background(), **options)
        time.sleep(0.3)
        group.all_reduce(total := torch.ones(1))
        other.append(total.item())

    thread = threading.Thread(target=late)
    thread.start()
    group = open_group(store, "e", 0, 2, background=Background(), **options)
    group._backend.allreduce([torch.ones(1)])
    group.close()
    thread.join()
    assert other == [2.0]

"""A process is marked dead while the kernel takes it down, and never while a thread of it can run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from coxless.launcher.dead_marks import DeadMarker
from coxless.launcher.rank_process import RankProcess
from coxless.launcher.supervisor import Kind, backoff
from coxless.launcher.watch.exits import is_exiting
from coxless.stores.connect import connect
from tests.impl.launcher.test_supervisor import FOREVER, MEMBER, Watch, gone, heartbeats, supervise
from tests.project.tiers.polling import until

pytestmark = pytest.mark.processes

FIRST_THREAD_ENDS = """
import ctypes, sys, threading
def answer():
    for line in sys.stdin:
        print(line, end="", flush=True)
threading.Thread(target=answer).start()
ctypes.CDLL(None).pthread_exit(None)
"""


def test_a_process_whose_first_thread_has_ended_is_not_exiting_until_it_is_killed():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([sys.executable, "-S", "-c", FIRST_THREAD_ENDS], **pipes) as process:
        try:
            until(lambda: gone(process.pid))  # the state of the first thread
            process.stdin.write(b"alive\n")
            assert process.stdout.readline() == b"alive\n"
            assert not is_exiting(process.pid) and not is_exiting(os.getpid())
        finally:
            process.kill()
        until(lambda: is_exiting(process.pid))
    assert not Path(f"/proc/{process.pid}").exists() and not is_exiting(process.pid)


def test_the_mark_comes_before_the_process_can_be_reaped_and_its_event_afterwards(server, monkeypatch):
    watch = Watch()
    with supervise(watch, MEMBER + FOREVER, server, ranks=2, restart=backoff(0)) as supervisor:
        watch.until(supervisor, watch.seen("here", 2))
        tokens = [f"{rank}.1-{supervisor.pid(rank)}" for rank in range(2)]
        with monkeypatch.context() as patched:
            patched.setattr(RankProcess, "poll", lambda process: None)  # as while its memory is freed
            supervisor.kill(1)
            watch.until(supervisor, lambda: heartbeats(server, tokens) == [b"?probe?", b"dead"])
        assert watch.kinds(1) == [Kind.STARTED]
        watch.until(supervisor, lambda: Kind.MARKED_DEAD in watch.kinds(1))
    assert watch.kinds(1)[1] is Kind.EXITED


def test_an_early_mark_that_the_crew_has_deleted_is_reported_and_not_written_again(server):
    marked = []
    marker = DeadMarker(server.address, lambda rank, tokens: marked.append((rank, tokens)))
    marker.mark_early(["5.1-ee"])
    until(lambda: heartbeats(server, ["5.1-ee"]) == [b"dead"])
    connect(server.address).delete_key("heartbeat_5.1-ee")
    marker.mark(5, ["5.1-ee"])
    marker.close(patience=20)
    assert marked == [(5, ("5.1-ee",))]
    assert heartbeats(server, ["5.1-ee"]) == [b"?probe?"]

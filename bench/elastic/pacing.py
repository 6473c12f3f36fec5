"""Runs a workload as two jobs, with and without coxless, that make their steps in turns.

A shared machine is slow at times, and it is then slow for both. As a program, this is a rank of one of the jobs.
"""

import contextlib
import cProfile
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import NamedTuple

import click

import coxless
from bench.elastic.workloads import WORKLOADS, opaque

LONGEST = 300.0
"""Seconds that a start or a block may take."""
WARM_UP = 4
"""Steps before the first block: groups, buckets and the state of the optimizer are made in them."""


class Block(NamedTuple):
    """The seconds of one step, as the mean of some."""

    wall: float
    cpu: float
    """Of all threads of a rank."""


class _Pacer:
    """In a rank: holds the script between two blocks."""

    def __init__(self, orders: Connection, profile: Path | None) -> None:
        self._orders, self._file = orders, profile
        self._profile = cProfile.Profile(time.thread_time)
        self._steps = self._left = 0
        self._began = Block(0.0, 0.0)

    def __call__(self) -> None:
        self._left -= 1
        now = Block(time.perf_counter(), time.process_time())
        if self._left == self._steps:
            self._began = now
            if self._file is not None:
                self._profile.enable()
        elif self._left <= 0:
            self._profile.disable()
            if self._steps:
                self._orders.send([(end - start) / self._steps for start, end in zip(self._began, now, strict=True)])
            self._steps = self._orders.recv()
            self._left = self._steps + 1  # the first brings the ranks together, and the model into the caches
            if not self._steps:
                self._end()

    def _end(self) -> None:
        if self._file is not None:
            self._profile.dump_stats(self._file)
        os._exit(0)  # no script ends by itself


class Job:
    """The ranks of a workload under `coxless run`. To an unmodified script, that is what torchrun is."""

    def __init__(self, stack: contextlib.ExitStack, name: str, ranks: int, way: str, profiles: Path | None) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coxless-bench-")))
        self._log, self._ranks = folder / "log", ranks
        self._listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        self._listener.bind(str(folder / "orders"))
        self._listener.listen()
        self._listener.settimeout(0.1)
        self._ends: list[Connection] = []
        command = [sys.executable, "-m", "coxless", "run", "--ranks", str(ranks), "--restarts", "0"]
        command += ["--sharded"] if WORKLOADS[name].sharded and way == "elastic" else []
        command += ["-m", __name__, name, way, str(folder / "orders"), str(profiles or "")]
        self._launcher = subprocess.Popen(
            command, stdout=stack.enter_context(self._log.open("w")), stderr=subprocess.STDOUT
        )
        stack.callback(self._close)

    def block(self, steps: int) -> Block:
        """Make so many steps. Returns the time of the slowest rank, and the mean of their CPU time."""
        for _ in self._waiting():
            if len(self._ends) == self._ranks:
                break
            with contextlib.suppress(TimeoutError):
                self._ends.append(Connection(self._listener.accept()[0].detach()))
        try:
            for end in self._ends:
                end.send(steps)
            blocks = [Block(*next(end.recv() for _ in self._waiting() if end.poll(1.0))) for end in self._ends]
        except (EOFError, ConnectionError):
            raise self._failure() from None
        return Block(max(each.wall for each in blocks), sum(each.cpu for each in blocks) / len(blocks))

    def _waiting(self) -> Iterator[None]:
        until = time.monotonic() + LONGEST
        while self._launcher.poll() is None and time.monotonic() < until:
            yield
        raise self._failure()

    def _failure(self) -> click.ClickException:
        self._close()
        return click.ClickException(f"a job has failed or hangs:\n{self._log.read_text()[-6000:]}")

    def _close(self) -> None:
        while self._ends:
            with contextlib.suppress(ConnectionError), self._ends.pop() as end:
                end.send(0)
        try:
            self._launcher.wait(10)
        except subprocess.TimeoutExpired:
            self._launcher.kill()  # its ranks end with it
            self._launcher.wait()


def pairs(name: str, ranks: int, seconds: float, block: float, profiles: Path | None) -> list[tuple[Block, Block]]:
    """Neighbouring blocks of the unmodified and the elastic script.

    Args:
        name: Of the workload.
        ranks: Of each job.
        seconds: How long to measure.
        block: How long (s) one block takes, about.
        profiles: A folder for a profile of the CPU time of each rank's training thread.
    """
    with contextlib.ExitStack() as stack:
        plain, elastic = (Job(stack, name, ranks, way, profiles) for way in ("plain", "elastic"))
        for job in (plain, elastic):
            job.block(WARM_UP)
        steps = max(2, round(block / plain.block(WARM_UP).wall))
        taken: list[tuple[Block, Block]] = []
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            taken.append((plain.block(steps), elastic.block(steps)))
            first = elastic.block(steps)
            taken.append((plain.block(steps), first))
        return taken


def _rank(name: str, way: str, address: str, profiles: str) -> None:
    profile = Path(profiles, f"{name}-{way}-{os.environ['RANK']}.prof") if profiles else None
    pacer, script = opaque(_Pacer(Client(address), profile)), WORKLOADS[name].script
    (coxless.elastic(script) if way == "elastic" else script)(pacer, elastic=way == "elastic")


if __name__ == "__main__":
    _rank(*sys.argv[1:])

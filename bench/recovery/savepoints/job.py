"""The script under `coxless run`. To the unmodified script, that is what torchrun is."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import click

from bench.recovery.savepoints.workloads import RANKS, Workload
from bench.soak.history import Line, lines_of
from coxless.launcher.rank_process import with_parent_death_signal

LONGEST = 300.0
"""Seconds that a start or an order may take."""
NO_TRIMMING = {"MALLOC_TRIM_THRESHOLD_": str(16 << 30), "MALLOC_MMAP_THRESHOLD_": str(32 << 20)}
"""Whether freed gradients are faulted in again at each step depends on the heap's layout, and so on the job."""


class Start(NamedTuple):
    """When the last rank of a start came to each point of the script, on time.monotonic()."""

    first_line: float
    track: float
    step: float


class Block(NamedTuple):
    """The seconds of some steps, on the slowest rank."""

    total: float
    pause: float
    """Of the `for` statement after the last of them. It is part of the total."""


class Job:
    """Its ranks wait between two orders. It ends with the stack."""

    def __init__(
        self, stack: contextlib.ExitStack, workload: Workload, *options: str, tracked: bool = True, trims: bool = True
    ) -> None:
        """trims: whether glibc may return freed memory to the kernel, as it does by default."""
        self._folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coxless-bench-")))
        self._listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        self._listener.bind(str(folder / "orders"))
        self._listener.listen()
        self._ranks: list[Connection] = []
        self._pid = 0
        command = [sys.executable, "-m", "coxless", "run", "--ranks", str(RANKS), "--events", str(folder / "events")]
        command += [*options, "-m", "bench.recovery.savepoints.script", json.dumps(workload)]
        command += ["tracked" if tracked else "plain", str(folder / "orders")]
        with (folder / "log").open("w") as log:
            environment = os.environ | {"TMPDIR": str(folder)}  # a launcher that is killed leaves its folder behind
            environment |= {} if trims else NO_TRIMMING
            self._launcher = subprocess.Popen(
                with_parent_death_signal(command), env=environment, stdout=log, stderr=log
            )
        stack.callback(self._close)

    def await_start(self) -> Start:
        """Wait until all ranks of a new start are at their first step."""
        self._listener.settimeout(0.05)

        def all_have_connected() -> bool:
            with contextlib.suppress(TimeoutError):
                self._ranks.append(Connection(self._listener.accept()[0].detach()))
            return len(self._ranks) == RANKS

        self.wait(all_have_connected)
        self._pid, *times = map(max, zip(*self._answers(), strict=True))
        return Start(*times)

    def steps(self, count: int) -> Block:
        """Make so many steps."""
        return Block(*map(max, zip(*self._answers(count), strict=True)))

    def copy(self) -> float:
        """The seconds of the slowest rank for a plain copy of its share."""
        return float(max(self._answers("copy")))

    def kill(self) -> float:
        """Send SIGKILL to a rank, and return when."""
        killed = time.monotonic()
        os.kill(self._pid, signal.SIGKILL)
        # Only then may the other rank find its socket closed, and raise an error of its own.
        self.wait(lambda: all(rank.poll(0.1) for rank in self._ranks))
        while self._ranks:
            self._ranks.pop().close()
        return killed

    def hold_launcher(self, *, held: bool) -> None:
        """Stop or continue the launcher, whose processor time would else count for the job that has its turn."""
        self._launcher.send_signal(signal.SIGSTOP if held else signal.SIGCONT)

    def events(self, name: str) -> list[Line]:
        """The launcher's events of this name."""
        return [each for each in lines_of(self._folder / "events") if each["event"] == name]

    def slot_memory(self) -> int:
        """The bytes of the pages that the launcher's slots have now."""
        return sum({each.st_ino: each.st_blocks * 512 for each in self._slots()}.values())

    def _slots(self) -> Iterator[os.stat_result]:
        for descriptor in Path(f"/proc/{self._launcher.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if "coxless-slot" in os.readlink(descriptor):
                    yield descriptor.stat()

    def wait(self, done: Callable[[], object]) -> None:
        """Poll until that holds. Raises ClickException if the job ends or hangs."""
        until = time.monotonic() + LONGEST
        while not done():
            if self._launcher.poll() is not None or time.monotonic() > until:
                raise self.failure("has ended or hangs")
            time.sleep(0.05)

    def _answers(self, order: int | str | None = None) -> list[Any]:
        with contextlib.suppress(EOFError, ConnectionError):
            for rank in self._ranks if order else ():
                rank.send(order)
            if all(rank.poll(LONGEST) for rank in self._ranks):
                return [rank.recv() for rank in self._ranks]
        time.sleep(2)  # for the launcher to say why
        raise self.failure("has failed or hangs")

    def failure(self, what: str) -> click.ClickException:
        """An error with the end of the job's output."""
        return click.ClickException(f"a job {what}:\n{(self._folder / 'log').read_text()[-6000:]}")

    def _close(self) -> None:
        self._launcher.kill()  # its ranks end with it
        self._launcher.wait()
        for rank in self._ranks:
            rank.close()

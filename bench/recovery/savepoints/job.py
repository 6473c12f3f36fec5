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
import psutil

from bench.recovery.savepoints.workloads import Workload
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
        self,
        stack: contextlib.ExitStack,
        workload: Workload,
        *options: str,
        tracked: bool = True,
        trims: bool = True,
        machines: int = 1,
    ) -> None:
        """trims: whether glibc may return freed memory to the kernel, as it does by default.

        Several machines are launchers on the loopback, with one rank each. The first runs the store.
        """
        self._folder = folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coxless-bench-")))
        self._listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        self._listener.bind(str(folder / "orders"))
        self._listener.listen()
        self._ranks: list[Connection] = []
        self._tracked = tracked
        self._pid, self._size = 0, workload.ranks if machines == 1 else machines
        self._machines, self._port = machines, _free_port()
        self._arguments = [*options, "-m", "bench.recovery.savepoints.script", json.dumps(workload)]
        self._arguments += ["tracked" if tracked else "plain", str(folder / "orders")]
        self._environment = os.environ | {"TMPDIR": str(folder)}  # a launcher that is killed leaves its folder behind
        self._environment |= {"GLOO_SOCKET_IFNAME": "lo", "COXLESS_STATE": workload.state}
        self._environment |= {} if trims else NO_TRIMMING
        self._launchers: dict[int, subprocess.Popen[bytes]] = {}
        stack.callback(self._close)
        for machine in range(machines):
            self.launch(machine)

    def launch(self, machine: int) -> None:
        """Start a machine's launcher."""
        place = f"--nnodes {self._machines} --node-rank {machine} --master-addr 127.0.0.1 --master-port {self._port}"
        flags = f"--ranks {self._size}" if self._machines == 1 else f"{place} --nproc-per-node 1 --savepoints"
        command = [sys.executable, "-m", "coxless", "run", "--events", str(self._folder / f"events{machine}")]
        if not self._tracked:
            command = [sys.executable, "-m", "torch.distributed.run"]
            flags = f"--standalone --local-addr 127.0.0.1 --nproc-per-node {self._size}"
        command = with_parent_death_signal([*command, *flags.split(), *self._arguments])
        with (self._folder / "log").open("a") as log:
            self._launchers[machine] = subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)

    def await_start(self) -> Start:
        """Wait until all ranks of a new start are at their first step."""
        self._listener.settimeout(0.05)

        def all_have_connected() -> bool:
            with contextlib.suppress(TimeoutError):
                self._ranks.append(Connection(self._listener.accept()[0].detach()))
            return len(self._ranks) == self._size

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
        self._await_the_end()
        return killed

    def lose(self, machine: int) -> None:
        """Send SIGKILL to a launcher, and wait until the others have ended their ranks."""
        with self._launchers.pop(machine) as launcher:
            launcher.kill()
        self._await_the_end()

    def _await_the_end(self) -> None:
        # Only then may the other rank find its socket closed, and raise an error of its own.
        self.wait(lambda: all(rank.poll(0.1) for rank in self._ranks))
        while self._ranks:
            self._ranks.pop().close()

    def hold_launchers(self, *, held: bool) -> None:
        """Stop or continue the launchers, whose processor time would else count for the job that has its turn."""
        for launcher in self._launchers.values():
            launcher.send_signal(signal.SIGSTOP if held else signal.SIGCONT)

    def processor_time(self) -> float:
        """The seconds that all launchers have taken so far, without their ranks."""
        return sum(sum(psutil.Process(each.pid).cpu_times()[:2]) for each in self._launchers.values())

    def bytes_written(self) -> int:
        """What all launchers have written so far, by the kernel's count. A mirrored byte counts at both ends."""
        return sum(psutil.Process(each.pid).io_counters().write_chars for each in self._launchers.values())

    def events(self, name: str) -> list[Line]:
        """The first launcher's events of this name."""
        return [each for each in lines_of(self._folder / "events0") if each["event"] == name]

    def slot_memory(self) -> int:
        """The bytes of the pages that the slots have now, on the machine that has the most."""
        pids = [each.pid for each in list(self._launchers.values())]
        return max(sum({each.st_ino: each.st_blocks * 512 for each in _slots(pid)}.values()) for pid in pids)

    def wait(self, done: Callable[[], object]) -> None:
        """Poll until that holds. Raises ClickException if the job ends or hangs."""
        until = time.monotonic() + LONGEST
        while not done():
            if any(each.poll() is not None for each in self._launchers.values()) or time.monotonic() > until:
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
        for launcher in self._launchers.values():
            launcher.kill()  # its ranks end with it, or with their connections
            launcher.wait()
        for rank in self._ranks:
            rank.close()


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return int(taken.getsockname()[1])


def _slots(pid: int) -> Iterator[os.stat_result]:
    """Those of a process and its descendants: a rank may keep one that its launcher has closed."""
    with contextlib.suppress(OSError):  # it has ended
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if "coxless-slot" in os.readlink(descriptor):
                    yield descriptor.stat()
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in children.read_text().split():
                yield from _slots(int(child))

"""The operating system of a launcher, beyond `machine/standins.py`: files, clocks, threads and rank processes."""

import contextlib
import os
import queue
import resource
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any
from unittest.mock import patch

from coxless.launcher import host_memory, supervisor
from coxless.savepoints import messages
from coxless.savepoints.launcher import extension
from coxless.savepoints.launcher.drivers import memory
from coxless.savepoints.launcher.drivers.keeper import Keeper
from coxless_traces.savepoints.simulation.sizes import PIECE, Size
from coxless_traces.savepoints.simulation.sockets import End, LanSockets
from coxless_traces.simulation.machine.scheduler import Scheduler, called_by_torch
from coxless_traces.simulation.machine.standins import Os, Overlay, Threading, Time
from coxless_traces.simulation.machine.threads import Condition, SimpleQueue, Thread
from coxless_traces.simulation.world import SimulatedRank

_TICK = 0.1
"""Seconds between two polls of a supervisor. At its own rate they would take most of a run."""
_PACKET = 8 << 10
"""Bytes. So a fault can strike in the middle of a slot."""


class Files(Os):
    """`os`. The descriptors are real, and those of killed processes stay open until `close_all`."""

    def __init__(self, scheduler: Scheduler, seconds_per_byte: float) -> None:
        """seconds_per_byte: of a mirror, if the state has a real size."""
        super().__init__(os, scheduler)
        self._seconds_per_byte = seconds_per_byte
        self.slow = False
        self._open: set[int] = set()
        self._swept: set[int] = set()

    def noted(self, descriptor: int) -> int:
        self._open.add(descriptor)
        return descriptor

    def dup(self, descriptor: int) -> int:
        return self.noted(os.dup(descriptor))

    def close(self, descriptor: int) -> None:
        if descriptor not in self._swept:  # a finalizer may come after the run
            self._open.discard(descriptor)
            os.close(descriptor)

    def close_all(self) -> None:
        self._swept = self._open
        for descriptor in self._swept:
            os.close(descriptor)

    def sendfile(self, end: End, descriptor: int, offset: int, length: int) -> int:
        length = min(length, PIECE if self._seconds_per_byte else _PACKET)
        self._scheduler.sleep(0.001 + length * self._seconds_per_byte)
        end.sendall(data := os.pread(descriptor, length, offset))
        return len(data)

    def fsync(self, descriptor: int) -> None:
        if not called_by_torch():
            self._scheduler.sleep(self._scheduler.random.uniform(0.0, 5.0 if self.slow else 0.2))


class _Clocks(Time):
    def perf_counter(self) -> float:
        return self._scheduler.now

    def process_time(self) -> float:
        return 0.0


class _Thread(Thread):
    def join(self, timeout: float | None = None) -> None:
        self._scheduler.running()  # after the run it raises, which ends a loop of joins
        super().join(timeout)


class _Contended(Condition):
    """A thread may lose its core between two critical sections."""

    def __enter__(self) -> bool:
        if self._scheduler.random.random() < 0.02:
            self._scheduler.sleep(self._scheduler.random.choice((1e-4, 0.003, 0.05)))
        return super().__enter__()


def standins(files: Files, sockets: LanSockets, size: Size | None) -> list[tuple[object, object]]:
    """What the library has to find in place of its own."""
    scheduler, memory_file = sockets.lan.scheduler, messages.memory_file
    threads: Any = Threading(threading, scheduler)
    threads.Condition, threads.Thread = partial(_Contended, scheduler), partial(_Thread, scheduler)
    return [
        (os, files),
        (sockets._module, sockets),
        (threading, threads),
        (time, _Clocks(time, scheduler)),
        (memory_file, lambda name: files.noted(memory_file(name))),
        (host_memory.room, lambda: 1 << (40 if size is None or size.has_room else 30)),
        (host_memory.oom_kills, lambda: 0),
        (memory.is_other_disk, lambda *_: True),
        (queue, Overlay(queue, scheduler, SimpleQueue=partial(SimpleQueue, scheduler))),
    ]


@contextlib.contextmanager
def resources(files: Files) -> Iterator[None]:
    """Prepare the one real process, which has the files of all simulated ones."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as stack:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="coxless-simulate-"))
        stack.enter_context(patch.object(tempfile, "tempdir", folder))
        stack.enter_context(patch.object(supervisor, "_TICK", _TICK))
        stack.enter_context(patch.object(extension, "first_entropy", lambda _: ()))  # these ranks draw nothing
        stack.callback(files.close_all)
        yield


def keeper_of(of: supervisor.Supervisor) -> Keeper | None:
    """The keeper of a supervisor's savepoints; None before its start."""
    return of._extension.keeper if isinstance(of._extension, extension.Savepoints) else None


class ScriptRank(SimulatedRank):
    """A rank of the calling launcher. It is no member of the crew."""

    def __init__(
        self, scheduler: Scheduler, rank: int, main: Callable[[], None], environment: Mapping[str, str]
    ) -> None:
        launcher = scheduler.running()
        self.rank, self.origin, self.started, self.returncode = rank, "", scheduler.now, None
        self._send_signal = scheduler.send_signal
        self.process = self._process = scheduler.process(f"rank{rank} on {launcher.name}", main, dict(environment))
        launcher.at_end.append(partial(scheduler.kill, self.process))

    def signal_main_thread(self, number: int) -> None:
        """It has no stack to print."""

    def leftovers(self) -> tuple[int, ...]:
        return ()

    def tokens(self) -> list[str]:
        return []

    def forget(self) -> None:
        """It has no file."""

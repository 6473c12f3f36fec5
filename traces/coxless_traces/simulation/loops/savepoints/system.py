"""What a launcher with savepoints needs of `os`, `time` and `threading`, beyond `machine/standins.py`."""

import os
import threading
import time
from functools import partial
from typing import Any

from coxless.launcher import peers
from coxless.launcher.drivers import memory
from coxless.savepoints import messages
from coxless.stores.listening import bind, listen
from coxless_traces.simulation.loops.savepoints.sizes import PIECE, Size
from coxless_traces.simulation.loops.savepoints.sockets import End, Sockets
from coxless_traces.simulation.machine.scheduler import Scheduler, called_by_torch
from coxless_traces.simulation.machine.standins import Os, Threading, Time
from coxless_traces.simulation.machine.threads import Condition, Thread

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


def standins(files: Files, sockets: Sockets, size: Size | None) -> list[tuple[object, object]]:
    """What the library has to find in place of its own."""
    network, scheduler, memory_file = sockets.network, sockets.network.scheduler, messages.memory_file
    threads: Any = Threading(threading, scheduler)
    threads.Condition, threads.Thread = partial(_Contended, scheduler), partial(_Thread, scheduler)
    return [
        (os, files),
        (sockets._module, sockets),
        (threading, threads),
        (time, _Clocks(time, scheduler)),
        (memory_file, lambda name: files.noted(memory_file(name))),
        (memory.room, lambda: 1 << (40 if size is None or size.has_room else 30)),
        (memory.is_other_disk, lambda *_: True),
        (peers.own_address, lambda _: "10.0.{}.{}".format(*divmod(network.ranks[scheduler.running()], 256))),
        (bind, lambda host, port: sockets.create_server((host, port))),
        (listen, lambda bound, host: bound),
    ]

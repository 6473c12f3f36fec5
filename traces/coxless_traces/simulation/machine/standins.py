"""Takes the place of `time`, `threading`, `os`, `signal`, `socket` and `random` in the library's modules.

The library calls these modules by their names in its own modules, such as `time.monotonic()` in `driver.py`. So it
needs no seam of its own, and pays nothing for this one. `simulated` puts other objects under these names, and the real
ones back. What is not listed here is the real thing.
"""

import _thread
import contextlib
import os
import queue
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import ModuleType
from typing import Any, NoReturn

from coxless.stores.watchdog import Watchdog, watchdog
from coxless_traces.simulation.machine.scheduler import Killed, Process, Scheduler, Task
from coxless_traces.simulation.machine.threads import Condition, Event, Lock, RLock, SimpleQueue, Thread

EPOCH = 1_700_000_000.0
"""What the wall clocks of the world say when it begins."""


class Overlay:
    """A module of which some names are replaced."""

    def __init__(self, module: ModuleType, scheduler: Scheduler, **replaced: object) -> None:
        vars(self).update(replaced)
        self._module = module
        self._scheduler = scheduler

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)

    @property
    def _process(self) -> Process:
        return self._scheduler.running()


class Time(Overlay):
    """`time`, on the world's clock."""

    def monotonic(self) -> float:
        return self._scheduler.monotonic()

    def monotonic_ns(self) -> int:
        return round(self._scheduler.now * 1e9)

    def time(self) -> float:
        return EPOCH + self._scheduler.now + self._process.clock_error

    def sleep(self, seconds: float) -> None:
        self._scheduler.sleep(seconds)


class _TimeOfOneThread(Time):
    """The world's clock for the real thread that runs the world. Others, such as a real watchdog, keep the real one."""

    def monotonic(self) -> float:
        return super().monotonic() if _thread.get_ident() == self._scheduler.thread else time.monotonic()

    def time(self) -> float:
        return super().time() if _thread.get_ident() == self._scheduler.thread else time.time()

    def sleep(self, seconds: float) -> None:
        (super().sleep if _thread.get_ident() == self._scheduler.thread else time.sleep)(seconds)


class Threading(Overlay):
    """`threading`, as far as the library uses it."""

    def __init__(self, module: ModuleType, scheduler: Scheduler) -> None:
        super().__init__(module, scheduler)
        for kind in (Lock, RLock, Condition, Event, Thread):
            setattr(self, kind.__name__, partial(kind, scheduler))

    def current_thread(self) -> Task:
        assert self._scheduler.current is not None
        return self._scheduler.current

    def main_thread(self) -> Task:
        return self._process.tasks[0]

    def get_ident(self) -> int:
        return self.current_thread().ident

    def _register_atexit(self, *_: object, **__: object) -> None:
        """A simulated rank always leaves its crew, and must not do so again when the real process ends."""


class RawThreads(Overlay):
    """`_thread`, with which a signal handler starts a thread."""

    def start_new_thread(self, target: Callable[..., object], arguments: tuple[object, ...]) -> None:
        Thread(self._scheduler, target, args=arguments).start()


class Os(Overlay):
    """`os`: the number, the environment and the dice of the simulated process. A dead one writes nothing."""

    def getpid(self) -> int:
        return self._process.pid

    def urandom(self, size: int) -> bytes:
        return self._process.random.randbytes(size)

    def kill(self, pid: int, number: int) -> None:
        """The library sends signals only to itself."""
        assert pid == self.getpid()
        self._scheduler.send_signal(self._process, number)
        self._scheduler.block(0.0)

    def _exit(self, code: int) -> NoReturn:
        self._scheduler.kill(self._process, code)
        self._scheduler.block()
        raise Killed

    def write(self, descriptor: int, data: bytes) -> int:
        if self._process.code is not None:
            raise Killed
        return os.write(descriptor, data)

    def fsync(self, descriptor: int) -> None:
        """The real disk survives all simulated faults."""

    def sched_setscheduler(self, *_: object) -> None:
        """All simulated threads are one real thread, which keeps its policy."""

    @property
    def environ(self) -> dict[str, str]:
        return self._process.environment


class Signal(Overlay):
    """`signal`: each process has its own handlers."""

    def set_wakeup_fd(self, descriptor: int, *, warn_on_full_buffer: bool = True) -> int:
        return -1

    def pthread_kill(self, thread: int, number: int) -> None:
        """The library signals only its own main thread."""
        assert thread == self._process.tasks[0].ident
        self._scheduler.send_signal(self._process, number)

    def getsignal(self, number: int) -> object:
        return self._process.handlers.get(number, signal.SIG_DFL)

    def signal(self, number: int, handler: Any) -> object:
        before, self._process.handlers[number] = self.getsignal(number), handler
        return before


class Socket(Overlay):
    """`socket`, with a host of its own for each process."""

    def gethostname(self) -> str:
        return f"host-of-{self._process.name}"

    def socketpair(self) -> tuple[object, object]:
        return _Wakeup(self._process), _Wakeup(self._process)


class _Wakeup:
    """The socket on which the watchdog hears of signals."""

    def __init__(self, process: Process) -> None:
        self._process = process

    def setblocking(self, blocking: bool) -> None:
        """It never blocks."""

    def fileno(self) -> int:
        return 0

    def recv(self, size: int) -> bytes:
        came, self._process.signalled = self._process.signalled, False
        return bytes(came)


class OfEachProcess:
    """An object that a module makes when it is imported. Whichever process asks gets its own."""

    def __init__(self, scheduler: Scheduler, make: Callable[[], object]) -> None:
        self._scheduler, self._make = scheduler, make

    def __getattr__(self, name: str) -> Any:
        own = self._scheduler.running().own
        if self not in own:
            own[self] = self._make()
        return getattr(own[self], name)

    def __getitem__(self, key: object) -> Any:
        return self.__getattr__("__getitem__")(key)

    def __setitem__(self, key: object, value: object) -> None:
        self.__getattr__("__setitem__")(key, value)

    def __delitem__(self, key: object) -> None:
        self.pop(key)


@contextlib.contextmanager
def simulated(scheduler: Scheduler, instead: Iterable[tuple[object, object]]) -> Iterator[None]:
    """During the block, the modules of the library that are imported live in the scheduler's world.

    Args:
        scheduler: The world.
        instead: Objects that the library knows, each with what takes its place. Of several, the last counts.
    """
    own_time = _TimeOfOneThread(time, scheduler)
    pairs = (
        (time, own_time),
        (time.monotonic_ns, own_time.monotonic_ns),
        (threading, Threading(threading, scheduler)),
        (_thread, RawThreads(_thread, scheduler)),
        (queue.SimpleQueue, partial(SimpleQueue, scheduler)),
        (os, Os(os, scheduler)),
        (signal, Signal(signal, scheduler)),
        (socket, Socket(socket, scheduler)),
        (random, Overlay(random, scheduler, random=scheduler.random.random)),
        (watchdog, OfEachProcess(scheduler, Watchdog)),
        *instead,
    )
    objects = {id(own): other for own, other in pairs}
    replaced: list[tuple[dict[str, object], str, object]] = []
    for name, module in list(sys.modules.items()):
        if module is None or not name.startswith("coxless."):
            continue
        names = vars(module)
        for key, value in list(names.items()):
            other = scheduler.random if isinstance(value, random.SystemRandom) else objects.get(id(value))
            if other is not None:
                replaced.append((names, key, value))
                names[key] = other
    try:
        yield
    finally:
        for names, key, value in replaced:
            names[key] = value

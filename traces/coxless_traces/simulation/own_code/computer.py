"""The simulated processes, clock and threads of one run. Only a fault changes the order in which threads run."""

import heapq
import os
import random
import sys
import threading
from collections import Counter
from collections.abc import Callable
from types import ModuleType
from typing import Any, NoReturn, Protocol

import torch
from numpy.random import MT19937
from numpy.random.mtrand import get_bit_generator, set_bit_generator

from coxless_traces.simulation.machine.scheduler import SWITCH, Process, Scheduler, Task
from coxless_traces.simulation.own_code.timing import TrueTime

CALL = 0.001
"""How long (s) a store call takes."""
_undying: list[object] = []
"""Keeps alive the threads that swallow every exception: garbage collection would resume them after the run."""


class Host(Protocol):
    """What the computer needs of its run."""

    def guarded(self, target: Callable[[], object]) -> None:
        """Call a thread's function, and turn an exception of it into the run's verdict."""

    def refuse(self, what: str) -> NoReturn:
        """End the search, because the code does something that cannot be simulated."""

    def exit_at_once(self, code: int) -> NoReturn:
        """End the current process, as `os._exit` does."""

    def line(self) -> str:
        """Return the line of the user's code that the current thread is in."""


class Environment(dict[str, str]):
    """The `os.environ` of a simulated process."""

    def __setitem__(self, name: str, value: str) -> None:
        for each in (name, value):
            if not isinstance(each, str):
                raise TypeError(f"str expected, not {type(each).__name__}")
        super().__setitem__(name, value)

    def setdefault(self, name: str, value: Any = None) -> str:
        self[name] = self.get(name, value)
        return self[name]

    def update(self, *others: Any, **named: Any) -> None:
        for name, value in dict(*others, **named).items():
            self[name] = value


class Own:
    """The private state of one simulated process: its imported modules and its random generators."""

    def __init__(self, process: Process) -> None:
        self.modules: dict[str, ModuleType] = {}
        self.at_exit: list[Callable[[], object]] = []
        self.random = random.Random(process.random.getrandbits(64))
        self.numpy = MT19937(process.random.getrandbits(32))
        self.torch = torch.Generator().manual_seed(process.random.getrandbits(32)).get_state()


class Computer(Scheduler):
    """A deterministic scheduler for the processes and threads of one run."""

    def __init__(self, host: Host) -> None:
        super().__init__(seed=0)
        self.real_thread = threading.get_ident()
        self.threads: dict[Task, threading.Thread] = {}
        self.own: dict[Process, Own] = {}
        self.host, self.time, self.longest_sleep = host, TrueTime(self, host.line), 0.0
        self.wakes: Counter[Task] = Counter()
        """How often each thread was woken. A wake-up is void if an `expire` comes first."""
        self._clock_reads = self._kills = 0
        self._loaded: Process | None = None
        self.real_environment = dict(os.environ)
        self._real = os.environ, get_bit_generator(), torch.get_rng_state()

    def start(self, process: Process, target: Callable[[], object], name: str) -> Task:
        if process not in self.own:
            self.own[process] = Own(process)
        return super().start(process, lambda: self.host.guarded(target), name)

    def preempt(self) -> None:
        """Do nothing: threads switch only where they block."""

    def monotonic(self) -> float:
        return self.time.shown()

    def clock(self) -> float:
        """Return the simulated time. Each reading advances it, so a loop that only reads the clock ends too."""
        self._clock_reads += 1
        if self._clock_reads > 100:
            self.idle(CALL)
            self._clock_reads = 95
        self.now += 1e-6
        return self.time.read()

    def sleep(self, seconds: float) -> None:
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        self.longest_sleep = max(self.longest_sleep, seconds)
        until = self.now + (seconds or CALL / 10)  # a loop on sleep(0) must let time pass
        while self.now < until:
            self.time.wait(until - self.now, sleeps=True)

    def block(self, seconds: float | None = None) -> bool:
        """Wait as the code does, with a timeout that a control run may hold back."""
        return self.time.wait(seconds) if seconds else self.idle(seconds)

    def wake(self, task: Task) -> None:
        self.wakes[task] += 1
        super().wake(task)

    def expire(self, task: Task, turn: int) -> None:
        """Wake a blocked thread as if its timeout had passed. Does nothing if it has run since its `turn`."""
        self._resume(task, turn, False)

    def idle(self, seconds: float | None = None) -> bool:
        """Let others run until this thread is woken or the true time is over. Returns whether it was woken."""
        self._kills += self.over
        if self._kills > 200:
            _undying.append(self.current)
            self._hub.switch()
        return super().block(None if seconds is None else max(seconds, 1e-6))

    def park(self, *, everybody: bool = False) -> NoReturn:
        """Block the current thread for ever, or all threads with `everybody`. No `except` or `finally` runs."""
        if everybody:
            self._queue.clear()
        while True:
            self.idle()

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._load(None)

    def _resume(self, task: Task, turn: int, woken: bool) -> None:
        self._number += 1
        heapq.heappush(self._queue, (self.now + SWITCH, self._number, task, turn, woken))

    def _switch(self, task: Task, woken: bool) -> None:
        self._clock_reads = 0
        if task.process is not self._loaded:
            self._load(task.process)
        super()._switch(task, woken)

    def _load(self, process: Process | None) -> None:
        """Swap in the modules, environment and random generators of `process`; with None, the real process's."""
        if self._loaded is not None:
            self.own[self._loaded].torch = torch.get_rng_state()
            for name in self.own[self._loaded].modules:
                sys.modules.pop(name, None)
        self._loaded, own = process, process and self.own[process]
        environment, bits, state = (process.environment, own.numpy, own.torch) if process and own else self._real
        sys.modules.update(own.modules if own else {})
        vars(os)["environ"] = environment
        set_bit_generator(bits)
        torch.set_rng_state(state)

"""The simulated processes, clock and threads of one run. Only a fault changes the order in which threads run."""

import heapq
import os
import random
import sys
import threading
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from types import ModuleType
from typing import NoReturn

import torch
from numpy.random import MT19937
from numpy.random.mtrand import get_bit_generator, set_bit_generator

from coxless_traces.simulation.machine.scheduler import SWITCH, Process, Scheduler, Task

CALL = 0.001
"""How long (s) a store call takes."""
BUSY = 10
"""After so many calls without a sleep, a loop that changes nothing is taken for a busy one."""
_undying: list[object] = []
"""Threads that catch every exception. If one was collected, it would go on outside the simulation."""


@dataclass
class Polling:
    """What a thread has done since it last changed the store or entered an iteration."""

    since: float
    rounds: int = 0
    calls: int = 0
    version: int = -1


class Own:
    """What a real process has for itself."""

    def __init__(self, process: Process) -> None:
        self.modules: dict[str, ModuleType] = {}
        self.random = random.Random(process.random.getrandbits(64))
        self.numpy = MT19937(process.random.getrandbits(32))
        self.torch = torch.Generator().manual_seed(process.random.getrandbits(32)).get_state()


class Computer(Scheduler):
    """A scheduler without chance. After `exact_rounds`, it leaves out most rounds of a loop that polls in vain."""

    def __init__(self, seed: int, exact_rounds: int, guarded: Callable[[Callable[[], object]], None]) -> None:
        super().__init__(seed)
        self.real_thread = threading.get_ident()
        self.threads: dict[Task, threading.Thread] = {}
        self.own: dict[Process, Own] = {}
        self.polling: dict[Task | None, Polling] = defaultdict(lambda: Polling(self.now))
        self.has_measured_time = False
        """Whether the code can have noticed that a rank is slow."""
        self.has_dozed, self.longest_sleep = False, 0.0
        self._exact_rounds, self._guarded = exact_rounds, guarded
        self._version = self._clock_reads = self._kills = 0
        self._dozing: list[Task] = []
        self._loaded: Process | None = None
        self.real_environment = dict(os.environ)
        self._real = os.environ, get_bit_generator(), torch.get_rng_state()

    def start(self, process: Process, target: Callable[[], object], name: str) -> Task:
        if process not in self.own:
            self.own[process] = Own(process)
        return super().start(process, lambda: self._guarded(target), name)

    def preempt(self) -> None:
        """Threads take turns only where they block."""

    def clock(self) -> float:
        """Read the clock. No two readings are equal, and a loop that only reads it lets the time pass."""
        self.has_measured_time = True
        self._clock_reads += 1
        if self._clock_reads > 100:
            self.block(CALL)
            self._doze(spins=True)
            self._clock_reads = 95
        self.now += 1e-6
        return self.now

    def sleep(self, seconds: float) -> None:
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        self.longest_sleep = max(self.longest_sleep, seconds)
        self.block(0.0) if self.over else super().sleep(max(seconds, CALL / 10))
        self.has_measured_time |= self.polling[self.current].rounds > 1  # it may count its sleeps
        self._doze()

    def called(self, *, changed: bool) -> None:
        """Note a store call of this thread."""
        if changed:
            self._version += 1
            self.polling.pop(self.current, None)
            while self._dozing:
                self.wake(self._dozing.pop())
        else:
            self.polling[self.current].calls += 1

    def travel(self) -> None:
        """Take the time of a store call."""
        if self.polling[self.current].calls >= BUSY:
            self._doze()
        self.block(CALL)

    def _doze(self, *, spins: bool = False) -> None:
        """End a round of a loop. The next one waits for a change of the store, or a tenth of the time so far."""
        task, polling = self.current, self.polling[self.current]
        polls = polling.calls or spins  # mere sleeps may be a training step
        polling.rounds, polling.calls = polling.rounds + 1, 0
        if task and polls and polling.rounds > self._exact_rounds and polling.version == self._version:
            self.has_dozed = True
            self._dozing.append(task)
            if not self.block(min((self.now - polling.since) / 10, 1.0)) and task in self._dozing:
                self._dozing.remove(task)
        polling.version = self._version

    def block(self, seconds: float | None = None) -> bool:
        self._kills += self.over
        if self._kills > 200:
            _undying.append(self.current)
            self._hub.switch()
        return super().block(None if seconds is None else max(seconds, 1e-6))

    def park(self, *, everybody: bool = False) -> NoReturn:
        """Never run this thread again, or any thread. Unlike an exception, this runs no handler and no `finally`."""
        if everybody:
            self._queue.clear()
        while True:
            self.block()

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
        """Put in place the modules, variables and random generators of a process, or the real ones."""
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

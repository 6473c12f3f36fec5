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
"""A loop that makes this many store calls without a sleep or a write counts as busy-waiting."""
_undying: list[object] = []
"""Keeps alive the threads that swallow every exception: garbage collection would resume them after the run."""


@dataclass
class Polling:
    """Counters that detect a polling loop. They restart when the thread changes the store or enters an iteration."""

    since: float
    rounds: int = 0
    calls: int = 0
    version: int = -1


class Own:
    """The private state of one simulated process: its imported modules and its random generators."""

    def __init__(self, process: Process) -> None:
        self.modules: dict[str, ModuleType] = {}
        self.random = random.Random(process.random.getrandbits(64))
        self.numpy = MT19937(process.random.getrandbits(32))
        self.torch = torch.Generator().manual_seed(process.random.getrandbits(32)).get_state()


class Computer(Scheduler):
    """A deterministic scheduler for the processes and threads of one run.

    After `exact_rounds` rounds of a polling loop that sees no change, it skips most further rounds.
    """

    def __init__(self, seed: int, exact_rounds: int, guarded: Callable[[Callable[[], object]], None]) -> None:
        super().__init__(seed)
        self.real_thread = threading.get_ident()
        self.threads: dict[Task, threading.Thread] = {}
        self.own: dict[Process, Own] = {}
        self.polling: dict[Task | None, Polling] = defaultdict(lambda: Polling(self.now))
        self.has_measured_time = False
        """Whether the user's code has read a clock or hit a timeout, and so may have noticed a slow rank."""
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
        """Do nothing: threads switch only where they block."""

    def clock(self) -> float:
        """Return the simulated time. Each reading advances it, so a loop that only reads the clock ends too."""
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
        """Record a store call of the current thread, to detect polling loops.

        changed: whether the call modified the store. If so, the threads that sleep in a polling loop wake up.
        """
        if changed:
            self._version += 1
            self.polling.pop(self.current, None)
            while self._dozing:
                self.wake(self._dozing.pop())
        else:
            self.polling[self.current].calls += 1

    def travel(self) -> None:
        """Block the current thread for the latency of one store call."""
        if self.polling[self.current].calls >= BUSY:
            self._doze()
        self.block(CALL)

    def _doze(self, *, spins: bool = False) -> None:
        """Count one round of a polling loop, and fast-forward a loop that keeps seeing no change.

        The thread then sleeps until the store changes, or for a tenth of its polling time so far (1 s at most).
        """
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
        """Block the current thread for ever, or all threads with `everybody`. No `except` or `finally` runs."""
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

"""Runs library code in a virtual process, with simulated threads and a clock that only the replay advances.

Each process has a clock of its own, which the library allows: it never compares the clocks of two hosts. A process
whose clock stands still is frozen, as far as the others can tell.
"""

import contextlib
import heapq
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from coxless_traces.simulation.machine.scheduler import Scheduler, Task
from coxless_traces.simulation.machine.standins import Os, Threading, Time

MODULES = (
    "coxless.runtime.",
    "coxless.metrics.pace",
    *(f"coxless.stores.{name}" for name in ("connection", "blocking_calls", "outage")),
)
"""The library modules in which `time`, `threading` and other real objects are replaced with stand-ins."""
BOOTED = 1000.0
"""The initial time (s) of the virtual clock."""
LONGEST_CALL = 60.0
"""The longest time (s) that a call may sleep without a store operation of the protocol."""
_MOST_LOOKS = 10_000
"""The number of clock reads within one `elapse` that counts as an endless loop."""


class StuckError(Exception):
    """Raised when the library is stuck in a replay: it neither returns from its call nor makes a store operation."""


class _Running(threading.local):
    process: VirtualProcess | None = None


_running = _Running()


class _Either:
    """A proxy for an object such as `time`: the simulated one inside a virtual process, and the real one outside.

    The library's modules need both, because the replay's connections to the real store run the same code.
    """

    def __init__(self, real: object) -> None:
        self.__real = real

    def __chosen(self) -> Any:
        process, real = _running.process, self.__real
        if process is None:
            return real
        return process.log if isinstance(real, logging.Logger) else process.stand_ins[id(real)]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__chosen(), name)

    def __call__(self, *arguments: object, **named: object) -> Any:
        return self.__chosen()(*arguments, **named)


class _Replacements:
    """Patches `time`, `threading` and other globals of the library's modules while any virtual process exists."""

    def __init__(self) -> None:
        self._users = 0
        self._replaced: list[tuple[dict[str, object], str, object]] = []

    def acquire(self, objects: Iterable[int]) -> None:
        self._users += 1
        if self._users > 1:
            return
        wanted = set(objects)
        for names in [vars(module) for name, module in list(sys.modules.items()) if name.startswith(MODULES)]:
            for key, value in list(names.items()):
                if id(value) in wanted or isinstance(value, logging.Logger):
                    self._replaced.append((names, key, value))
                    names[key] = _Either(value)

    def release(self) -> None:
        self._users -= 1
        while self._replaced and not self._users:
            names, key, value = self._replaced.pop()
            names[key] = value


_replacements = _Replacements()


@contextlib.contextmanager
def inside(process: VirtualProcess | None) -> Iterator[None]:
    """Make the library use this virtual process's clock and threads during the block; with None, the real ones."""
    before, _running.process = _running.process, process
    try:
        yield
    finally:
        _running.process = before


class VirtualProcess(Scheduler):
    """A simulated process that runs library code deterministically, with simulated threads and a virtual clock."""

    def __init__(self, instead: Iterable[tuple[object, object]], urandom: Callable[[int], bytes]) -> None:
        """Start the simulated process, and patch the library's modules to use its clock and threads.

        Args:
            instead: More objects to patch, as pairs of the real one and its stand-in. All simulated processes must
                replace the same objects.
            urandom: Takes the place of `os.urandom`.
        """
        super().__init__(0)
        self.now = BOOTED
        self.on_clock: Callable[[], object] = bool
        """Called when the main thread reads the clock. It may raise, as a signal handler may."""
        self.log = logging.Logger("replay", logging.CRITICAL)
        clock = Time(time, self)
        pairs = (
            (time, clock),
            (time.monotonic_ns, clock.monotonic_ns),
            (threading, Threading(threading, self)),
            (os, Os(os, self, urandom=urandom)),
            *instead,
        )
        self.stand_ins = {id(real): other for real, other in pairs}
        self._job: Callable[[], object] | None = None
        self._waits = False
        self._error: BaseException | None = None
        self._looks = 0
        self._process = self.process("rank", self._main, {})
        _replacements.acquire(self.stand_ins)

    # --- for the replay

    def do(self, job: Callable[[], object]) -> None:
        """Run `job` on the simulated main thread until it returns or pauses. Raises what it raises."""
        self._job = job
        self.proceed()

    def proceed(self) -> None:
        """Resume the paused main thread of the simulated process, and run it until it pauses again or its job ends."""
        self._waits, limit = False, self.now + LONGEST_CALL
        self.wake(self._process.tasks[0])
        self.elapse(0.0)
        while not self._waits:
            if not self._queue or self.now > limit:
                raise StuckError(f"the call has done nothing for {LONGEST_CALL:g} s")
            self.elapse(max(0.0, self._queue[0][0] - self.now))

    def elapse(self, seconds: float) -> None:
        """Advance the virtual clock by `seconds`, and run each thread that becomes due."""
        self._looks = 0
        with inside(self):
            self.run(self.now + seconds)
        if self._error is not None:
            raise self._error
        if self._process.error:
            raise StuckError(f"a thread has ended with {self._process.error.splitlines()[-1]}")

    def skip(self, seconds: float) -> None:
        """Advance the virtual clock by `seconds` without running any thread, as if the process were frozen.

        The threads catch up at the next `elapse`.
        """
        self.freeze(self._process)
        self.run(self.now + seconds)
        self.thaw(self._process)

    @property
    def threads(self) -> list[str]:
        """The names of the living threads, without the main one."""
        return [task.name for task in self._process.tasks[1:] if not task.done]

    def close(self) -> None:
        if not self.over:
            with inside(self):
                super().close()
            _replacements.release()

    # --- for its threads

    def pause(self) -> None:
        """Suspend the simulated main thread, which is the caller, until the replay resumes it."""
        self._waits = True
        self.block()

    def abort(self, error: BaseException) -> None:
        """Stop the simulated process from one of its own threads, and raise `error` in the replay that drives it.

        Unlike a plain `raise`, this cannot be caught by the library code that the thread is running.
        """
        self._error = error
        self.freeze(self._process)
        self.block()

    def preempt(self) -> None:
        self._looks += 1
        if self.over:
            return
        if self._looks > _MOST_LOOKS:
            self.abort(StuckError("a thread reads the clock in an endless loop"))
        if self.current is self._process.tasks[0]:
            self.on_clock()

    def _resume(self, task: Task, turn: int, woken: bool) -> None:
        self._number += 1
        heapq.heappush(self._queue, (self.now, self._number, task, turn, woken))

    def _main(self) -> None:
        while True:
            job, self._job = self._job, None
            try:
                if job is not None:
                    job()
            except Exception as error:  # noqa: BLE001  (raised by `elapse`)
                self.abort(error)
            self.pause()

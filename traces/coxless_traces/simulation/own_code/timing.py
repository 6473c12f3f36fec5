"""How time passes for the user's code: truly, or so that the code cannot notice a fault by it.

The second is for a *control run*, which shows whether a violation needs a timeout. In it the clocks stop during each
fault, and until the ranks have had time to catch up. A sleep may stand for work, or be one round of a timeout that
counts its polls. The run without faults tells them apart: work is what a line has also slept there, in one iteration.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from coxless_traces.simulation.machine.scheduler import Process, Task

_WITH_VALUES = ("get", "multi_get", "compare_set", "list_keys")
_SPIN = 2e-4
"""How long (s) a reading takes in a loop that only reads the clock."""


class Threads(Protocol):
    """What the time needs of the run's scheduler."""

    now: float
    current: Task | None
    wakes: Counter[Task]

    def idle(self, seconds: float | None = None) -> bool:
        """Let others run until this thread is woken or the true time is over. Returns whether it was woken."""

    def expire(self, task: Task, turn: int) -> None:
        """Wake a blocked thread as if its timeout had passed."""


class TrueTime:
    """Clocks, sleeps and timeouts as they are. The other methods tell the subclasses what happens in the run."""

    stopped = False
    """Whether the clocks stand still."""

    def __init__(self, computer: Threads, where: Callable[[], str]) -> None:
        """where: returns the line of the user's code that the current thread is in."""
        self._computer, self._where = computer, where

    def shown(self) -> float:
        """Return the time (s) on the clocks."""
        return self._computer.now

    def read(self) -> float:
        """Return the time (s) that the current thread reads."""
        return self._computer.now

    def wait(self, seconds: float, *, sleeps: bool = False) -> bool:
        """Block until the thread is woken or the time is over, and return whether it was woken."""
        return self._computer.idle(seconds)

    def called(self, name: str, keys: Collection[str], *, advances: bool) -> None:
        """Note a store call of the current thread. advances: it has changed the store, and is no repeated poll."""

    def entered(self, process: Process) -> None:
        """The process has entered an iteration."""

    def stop(self) -> None:
        """A fault begins."""

    def resume(self) -> None:
        """Let the clocks run again, since the ranks have had time to recover from the last fault."""


class CountedTime(TrueTime):
    """True time, which counts the sleeps and the expired timeouts of each line."""

    def __init__(self, computer: Threads, where: Callable[[], str]) -> None:
        super().__init__(computer, where)
        self.most: Counter[str] = Counter()
        """The highest count of each line, in one iteration of one thread."""
        self._counts: dict[Task | None, Counter[str]] = {}

    def wait(self, seconds: float, *, sleeps: bool = False) -> bool:
        if self._computer.idle(seconds):
            return True
        line = self._line(sleeps)
        self.most[line] = max(self.most[line], self._count(line))
        return False

    def entered(self, process: Process) -> None:
        for task in process.tasks:
            self._counts.pop(task, None)

    def _line(self, sleeps: bool) -> str:
        return f"{'sleep' if sleeps else 'timeout'} at {self._where()}"

    def _count(self, line: str) -> int:
        counts = self._counts.setdefault(self._computer.current, Counter())
        counts[line] += 1
        return counts[line]


@dataclass
class _Thread:
    """What a control run keeps of a thread."""

    worked: float = 0.0
    """The sum (s) of its sleeps that stand for work."""
    loops: dict[str, tuple[int, float]] = field(default_factory=dict)
    """For each line at which it reads a clock: how often it has, and its `worked` at the first time."""
    polled: set[str] | None = None
    """The keys of its store calls since its last sleep; None if it has made no call."""
    written: set[str] = field(default_factory=set)
    has_news: bool = False
    """Whether its next poll would find something new."""
    held: int | None = None
    """Its turn, while its time is over but for the stopped clocks."""


class HiddenTime(CountedTime):
    """The time of a control run. usual: `CountedTime.most` of the run without faults."""

    def __init__(self, computer: Threads, where: Callable[[], str], usual: Mapping[str, int]) -> None:
        super().__init__(computer, where)
        self._usual = usual
        self._hidden = self._stopped_at = 0.0
        self._threads: dict[Task | None, _Thread] = defaultdict(_Thread)

    def shown(self) -> float:
        return (self._stopped_at if self.stopped else self._computer.now) - self._hidden

    def read(self) -> float:
        if not self.stopped:
            return self.shown()
        self._hidden -= 1e-6  # no two readings are equal
        thread, line = self._threads[self._computer.current], self._where()
        reads, worked = thread.loops.get(line, (0, thread.worked))
        thread.loops[line] = reads + 1, worked
        # A loop that works until a time has to end, so from its third reading on it sees its own work.
        return self.shown() + (thread.worked - worked + reads * _SPIN if reads > 1 else 0.0)

    def wait(self, seconds: float, *, sleeps: bool = False) -> bool:
        thread = self._threads[self._computer.current]
        thread.has_news = False
        try:
            return self._wait(thread, seconds, sleeps)
        finally:
            thread.polled = thread.held = None

    def _wait(self, thread: _Thread, seconds: float, sleeps: bool) -> bool:
        computer, task = self._computer, self._computer.current
        assert task is not None
        began, until, wakes = computer.now, self.shown() + seconds, computer.wakes[task]
        if computer.idle(seconds):
            return True
        line, is_main = self._line(sleeps), task is task.process.tasks[0]
        usual = self._usual.get(line, 0)
        is_periodic = not is_main and thread.polled is not None  # a heartbeat or its watcher, which is no work
        if self._count(line) <= (min(usual, 1) if is_periodic else usual + usual // 10):
            thread.worked += seconds
            return False
        thread.loops.clear()
        while (left := until - self.shown()) > 1e-5:
            if thread.has_news and (sleeps or usual) and (is_main or is_periodic):
                rest = (began - computer.now) % seconds  # until its next poll is due
                return 1e-5 < rest < seconds - 1e-5 and computer.idle(rest)
            thread.held = task.turn
            if computer.idle(None if self.stopped else left) or computer.wakes[task] != wakes:
                return True
        return False

    def called(self, name: str, keys: Collection[str], *, advances: bool) -> None:
        task = self._computer.current
        thread = self._threads[task]
        thread.polled = {*(thread.polled or ()), *keys}
        # A value may be a time stamp, which the thread must not compare with a clock of its own.
        loops = {} if name in _WITH_VALUES else thread.loops
        thread.loops = {line: (min(reads, 2), worked) for line, (reads, worked) in loops.items()}
        if advances and task and (task is task.process.tasks[0] or not thread.written.issuperset(keys)):
            thread.written.update(keys)
            self._announce(keys)

    def entered(self, process: Process) -> None:
        super().entered(process)
        self._threads[self._computer.current].loops.clear()

    def _announce(self, keys: Collection[str]) -> None:
        for task, thread in self._threads.items():
            if not thread.polled or not thread.polled.isdisjoint(keys):
                thread.has_news = True
                self._release(task, thread)

    def stop(self) -> None:
        if not self.stopped:
            self.stopped, self._stopped_at = True, self._computer.now

    def resume(self) -> None:
        if self.stopped:
            self.stopped, self._hidden = False, self._hidden + self._computer.now - self._stopped_at
            for task, thread in self._threads.items():
                thread.loops.clear()
                self._release(task, thread)

    def _release(self, task: Task | None, thread: _Thread) -> None:
        if task is not None and thread.held is not None:
            self._computer.expire(task, thread.held)

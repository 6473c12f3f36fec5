"""How time passes for the user's code: truly, or so that the code cannot notice a fault by it.

The second is for a *control run*, which shows whether a violation needs a timeout. In it the clocks stop during each
fault, and until the ranks have had time to catch up. A sleep may stand for work, or be one round of a timeout that
counts its polls. The run without faults tells them apart: work is what a line has also slept there, in one iteration.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from coxless_traces.simulation.machine.scheduler import Process, Task

if TYPE_CHECKING:
    from coxless_traces.simulation.own_code.computer import Computer


class TrueTime:
    """Clocks, sleeps and timeouts as they are. The other methods tell the subclasses what happens in the run."""

    stopped = False
    """Whether the clocks stand still."""

    def __init__(self, computer: "Computer", where: Callable[[], str]) -> None:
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

    def called(self, *, advances: bool) -> None:
        """The current thread has called the store. advances: it has changed it, and not as a heartbeat does."""

    def entered(self, process: Process) -> None:
        """The process has entered an iteration."""

    def stop(self) -> None:
        """A fault begins."""

    def resume(self) -> None:
        """The ranks have had time to catch up after the last fault."""


class CountedTime(TrueTime):
    """True time, which counts the sleeps and the expired timeouts of each line."""

    def __init__(self, computer: "Computer", where: Callable[[], str]) -> None:
        super().__init__(computer, where)
        self.most: Counter[str] = Counter()
        """The highest count of each line, in one iteration of one thread."""
        self._counts: dict[Task | None, Counter[str]] = {}

    def wait(self, seconds: float, *, sleeps: bool = False) -> bool:
        if self._computer.idle(seconds):
            return True
        line = self._where()
        self.most[line] = max(self.most[line], self._count(line))
        return False

    def entered(self, process: Process) -> None:
        for task in process.tasks:
            self._counts.pop(task, None)

    def _count(self, line: str) -> int:
        counts = self._counts.setdefault(self._computer.current, Counter())
        counts[line] += 1
        return counts[line]


class HiddenTime(CountedTime):
    """The time of a control run. usual: `CountedTime.most` of the run without faults."""

    def __init__(self, computer: "Computer", where: Callable[[], str], usual: Mapping[str, int]) -> None:
        super().__init__(computer, where)
        self._usual = usual
        self._hidden = self._stopped_at = 0.0
        self._advances = 0
        self._held: dict[Task, int] = {}
        """The threads whose time is over but for the stopped clocks, each with its turn."""
        self._loops: dict[Task | None, dict[str, tuple[int, float]]] = {}
        """For the lines at which a thread has read a clock since its last store call: how often, and first when."""

    def shown(self) -> float:
        return (self._stopped_at if self.stopped else self._computer.now) - self._hidden

    def read(self) -> float:
        if not self.stopped:
            return self.shown()
        self._hidden -= 1e-6  # no two readings are equal
        loops, line = self._loops.setdefault(self._computer.current, {}), self._where()
        reads, began = loops.get(line, (0, self._computer.now))
        loops[line] = reads + 1, began
        # A loop that watches only the clock stands for work, so it has to end.
        return self.shown() + (self._computer.now - began if reads > 1 else 0.0)

    def wait(self, seconds: float, *, sleeps: bool = False) -> bool:
        computer, task = self._computer, self._computer.current
        began, until, advances = computer.now, self.shown() + seconds, self._advances
        if computer.idle(seconds):
            return True
        assert task is not None
        line, is_main = self._where(), task is task.process.tasks[0]
        usual = self._usual.get(line, 0)
        # A thread in the background that sleeps again and again is a heartbeat, or watches one.
        if self._count(line) <= (usual + usual // 10 + (usual > 1) if is_main else min(usual, 1)):
            return False
        polls = is_main and (sleeps or usual > 0)
        self._loops.pop(task, None)
        while (left := until - self.shown()) > 1e-5:
            if polls and advances != self._advances:  # there is something new for its next poll
                rest = (began - computer.now) % seconds
                return 1e-5 < rest < seconds - 1e-5 and computer.idle(rest)
            self._held[task] = task.turn
            if computer.idle(None if self.stopped else left):
                return True
        return False

    def called(self, *, advances: bool) -> None:
        self._loops.pop(self._computer.current, None)
        if advances:
            self._advances += 1
            self._release()

    def entered(self, process: Process) -> None:
        super().entered(process)
        self.called(advances=True)

    def stop(self) -> None:
        if not self.stopped:
            self.stopped, self._stopped_at = True, self._computer.now

    def resume(self) -> None:
        if self.stopped:
            self.stopped, self._hidden = False, self._hidden + self._computer.now - self._stopped_at
            self._loops.clear()
            self._release()

    def _release(self) -> None:
        held, self._held = self._held, {}
        for task, turn in held.items():
            self._computer.expire(task, turn)

"""What a run has covered: which steps of the protocol and which lines of the library, and under which faults."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from coxless.protocol import Operation
from coxless.runtime.recording import Recorder
from coxless_traces.simulation.machine.scheduler import Scheduler


class Point(NamedTuple):
    action: str
    """The model's name for the step."""
    broken: bool
    """The connection broke in it."""
    situation: tuple[str, ...]
    """The kinds of the last two faults that were not over yet."""


class Line(NamedTuple):
    """A line of the library in which a thread let others run. Only in such a line can a fault strike."""

    module: str
    number: int
    situation: tuple[str, ...]


def lines_of_this_thread(situation: tuple[str, ...]) -> Iterator[Line]:
    """The lines of the library that this thread is in, from the innermost call outwards."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if (module := frame.f_globals.get("__name__", "")).startswith("coxless."):
            yield Line(module, frame.f_lineno, situation)


def noting(scheduler: Scheduler, note: Callable[[str, bool], object], *, writes: bool) -> type[Recorder]:
    """The library's recorder, which also tells of each step, and whether it broke. Its process knows of it.

    writes: if not, the files stay empty. The run is the same, and quicker.
    """

    class Noting(Recorder):
        def __init__(self, *arguments: Any, **more: Any) -> None:
            self._open = scheduler.running().files
            super().__init__(*arguments, **more)
            self._open.append(self)

        def close(self) -> None:
            if self in self._open:
                self._open.remove(self)
                super().close()

        def write(self, kind: str, **fields: Any) -> None:
            if writes:
                super().write(kind, **fields)

        def operation(self, operation: Operation, reply: object, began: int) -> None:
            note(operation.step, False)
            if writes:
                super().operation(operation, reply, began)

        def broken(self, operation: Operation, began: int) -> None:
            note(operation.step, True)
            super().broken(operation, began)

        def fast(self, *arguments: Any, **more: Any) -> None:
            note("propose_same_epoch", False)
            if writes:
                super().fast(*arguments, **more)

    return Noting

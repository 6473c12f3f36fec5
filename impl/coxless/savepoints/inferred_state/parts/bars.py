"""Saves the counts of the progress bars that a script advances by hand, as with `bar.update()`.

Patches:
    - The count of a progress bar that the script advances by hand is restored in a resume.
"""

import sys
import weakref
from collections.abc import Iterator
from typing import Any, override

from coxless.savepoints._internal.pytorch.switches import Switch
from coxless.savepoints.inferred_state.script.frame_variables import script_variables
from coxless.savepoints.rank.loops.bars import bars_around_loop, following_bars, move_tqdm
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume

_KEY = "bars"
_CLASSES = (("tqdm.std", "tqdm"), ("rich.progress", "Progress"))


class _Counter:
    """A bar of tqdm, or one task of a `Progress` of rich. It keeps neither alive, since tqdm closes a dropped bar."""

    def __init__(self, bar: Any, task: int | None) -> None:
        self._bar, self._task = weakref.ref(bar), task
        self.first = self.read()

    def is_of(self, bar: Any, task: int | None) -> bool:
        return self._bar() is bar and self._task == task

    def read(self) -> float | None:
        if (bar := self._bar()) is None:
            return None
        counts = [bar.n] if self._task is None else [each.completed for each in bar.tasks if each.id == self._task]
        return next((each for each in counts if type(each) in (int, float)), None)

    def write(self, count: float) -> None:
        if self._task is None:
            move_tqdm(self._bar(), count)
        elif (progress := self._bar()) is not None:
            progress.reset(self._task, completed=count)


class Bars(Part):
    """Knows a bar by its variable at the start of a loop, and saves its count if that has changed since."""

    def __init__(self) -> None:
        self._loops: dict[int, dict[str, _Counter]] = {}
        """By depth, the bars that are new at the start of each open loop."""
        self._iterating: dict[int, list[_Counter]] = {}
        """By depth, the bars around each open loop. `show_skipped` moves these."""

    @override
    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        if loop.frame is None:
            return
        with following_bars():
            self._loops = {depth: each for depth, each in self._loops.items() if depth < loop.depth}
            self._iterating[loop.depth] = [_Counter(*each) for each in bars_around_loop()]
            known = [each for counters in (*self._iterating.values(), self._counters().values()) for each in counters]
            own = self._loops[loop.depth] = {}
            for variable, bar in _bars_in_variables():
                tasks = getattr(bar, "task_ids", [None])
                new = [task for task in tasks if not any(each.is_of(bar, task) for each in known)]
                # From the newest: a resumed script has not made the tasks of earlier epochs.
                own |= {f"{loop.depth} {variable} {age}": _Counter(bar, task) for age, task in enumerate(new[::-1])}

    def _counters(self) -> dict[str, _Counter]:
        return {name: each for counters in self._loops.values() for name, each in counters.items()}

    @override
    def save(self, draft: Draft) -> None:
        with following_bars():
            counts = ((name, each.read(), each.first) for name, each in self._counters().items())
            if changed := {name: count for name, count, first in counts if count not in (None, first)}:
                draft.own[_KEY] = changed

    @override
    def restore(self, resume: Resume) -> None:
        with following_bars():
            for name, counter in self._counters().items():
                if name in resume.own.get(_KEY, ()):
                    counter.write(resume.own[_KEY][name])


def task_numbers() -> dict[str, Switch]:
    """A root for the loop's variables: the number that each `Progress` of rich gives to its next task.

    A variable that holds a task's number is restored, so the head of a resumed epoch has to get the same one again.
    """
    found = weakref.WeakValueDictionary[str, Any]()
    with following_bars():
        found.update({name: each for name, each in _bars_in_variables() if hasattr(each, "_task_index")})

    def read() -> tuple[tuple[str, int], ...]:
        return tuple((name, each._task_index) for name, each in found.items())

    def write(numbers: tuple[tuple[str, int], ...]) -> None:
        for name, number in numbers:
            if (progress := found.get(name)) is not None:
                progress._task_index = max(progress._task_index, number)

    return {"<rich tasks>": Switch([(read, write)])}


def _bars_in_variables() -> Iterator[tuple[str, Any]]:
    """Also those that are attributes of `self`."""
    classes = tuple(getattr(sys.modules[module], name) for module, name in _CLASSES if module in sys.modules)
    for variables in reversed(script_variables()) if classes else ():
        attributes = {f"self.{name}": each for name, each in getattr(variables.get("self"), "__dict__", {}).items()}
        yield from (
            (name, each) for name, each in {**variables, **attributes}.items() if issubclass(type(each), classes)
        )

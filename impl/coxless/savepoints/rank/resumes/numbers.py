"""Checks the numbers that the script computes on its way from one tracked loop to the next.

A resume runs that code again on the savepoint's state. So a base rate that it reads from the optimizer can come out
otherwise, and no savepoint holds it, since the loop leaves it alone.
"""

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import xxhash

from coxless.savepoints._internal.clocks import clock_of
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.loops.engine import Tree
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume

_NAMED, _SHOWN = 4, 40
_ITEMS = 256
"""Longer lists are compared with the other data, once for each outermost loop."""
_DIFFER = (
    "the code between two tracked loops runs again on later state, and has computed {}. To go on, write the former "
    "value into the script, or declare one that the training does not depend on with state.local(). In a new job, "
    "compute it in the last iteration of the first loop."
)

Numbers = dict[str, str]
"""Each as text, by name."""


class NumbersAtLoops(Part):
    """Records the numbers that each active loop could read when it began."""

    observes = "compare the numbers that the loops read"

    def __init__(self, client: Client, durations: Callable[[], set[str]]) -> None:
        """durations: gives the names that follow from a clock, and so differ in each run."""
        self._client, self._durations = client, durations
        self._of_set_up: set[str] | None = None
        """The values at the first loop. Another start may well compute others, such as its process id."""
        self._loops: list[Numbers] = []
        self._readers: list[Callable[[], Mapping[str, Any]]] = []

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Record them, before the loop's own variables are restored."""
        self._loops[loop.depth :] = [found := self._numbers(loop.readable())]
        self._readers[loop.depth :] = [loop.readable] * (resume is not None)
        if self._of_set_up is None:
            self._of_set_up = set(found.values())

    def _numbers(self, values: Mapping[str, Any]) -> Numbers:
        began, own = self._client.began, self._client.local_names
        numbers = {
            name: each
            for name, each in values.items()
            if {name, name.rpartition(".")[2]}.isdisjoint(own) and _is_numeric(each)
        }
        return {name: _text(each) for name, each in numbers.items() if not clock_of(each, began)}

    def save(self, draft: Draft) -> None:
        """Add the records, each value with whether the set-up had it."""
        first = self._of_set_up or set()
        active = [each if _follows_a_loop(draft.own, depth) else {} for depth, each in enumerate(self._loops)]
        draft.own["numbers"] = [{name: (each, each in first) for name, each in loop.items()} for loop in active]

    def verify(self, resume: Resume) -> None:
        """Name the numbers that have come out otherwise, and that the resume has not restored."""
        readers, self._readers, context = self._readers, [], resume.context
        if resume.resized:
            return
        other: dict[str, tuple[str, str]] = {}
        for saved, began, read in zip(resume.own.get("numbers", ()), self._loops, readers, strict=False):
            restored = self._numbers(read())
            for name, (then, is_of_set_up) in saved.items():
                now = began.get(name, then)
                if then != now == restored.get(name) and not (is_of_set_up and now in (self._of_set_up or ())):
                    other[name] = then, now
        timers = self._durations() if other else set()
        other = {name: pair for name, pair in other.items() if name.rpartition(".")[2] not in timers}
        if context.is_script_edited:
            context.amended += [f"`{name}`" for name in other]
        elif other:
            named = [f"`{name}` = {now} in place of {then}" for name, (then, now) in other.items()]
            context.lose(_DIFFER.format(", ".join(named[:_NAMED])))

    def amend(self, resume: Resume) -> None:
        """Let go of the frames, also if `verify` has failed."""
        self._readers = []


def _follows_a_loop(own: Tree, depth: int) -> bool:
    """Whether a resume skips a loop just before the active one of this depth, so the code between sees later state."""
    return depth < len(own["loops"]) and bool(own["rare"][f"body {depth}"]["completed"])


def _is_numeric(value: Any, depth: int = 2) -> bool:
    """Whether it is a number, or a list or a dictionary of numbers."""
    if type(value) in (list, tuple, dict) and depth and len(value) <= _ITEMS:
        return all(_is_numeric(each, depth - 1) for each in (value.values() if type(value) is dict else value))
    return type(value) in (bool, float) or isinstance(value, np.number) or (type(value) is int and abs(value) < 1e100)


def _text(value: object) -> str:
    text = repr(value)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}... #{xxhash.xxh32_hexdigest(text.encode())}"

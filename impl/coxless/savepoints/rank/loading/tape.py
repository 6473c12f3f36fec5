"""Running an iterator again with the random numbers that it had.

The model draws from the global generators between two batches, so their state at the start of a pass is not enough.
"""

from collections.abc import Iterator
from typing import Any

from coxless._internal.trees.checksum import checksum
from coxless.savepoints.rank.loading.sources import Generators, State, differing

_GAPS = 256
"""The most marks of a generator. One of torch's takes 7 kB in each savepoint."""


class Tape:
    """Records the RNG states around a loader's calls: before the first that draws, the last few, and those after a gap.

    A gap lies between two calls if something else has drawn there.
    """

    def __init__(self, generators: Generators, later: Generators, *, keep: int, recorded: State | None) -> None:
        """Make a tape that records, or one that plays the `state_dict` of another.

        later: those of the generators that a call after the first can draw from. keep: how many draws are the last few.
        """
        self._generators, self.later, self._keep = generators, later, keep
        self._marks: dict[str, dict[int, str]] = {name: dict(marks) for name, marks in (recorded or {}).items()}
        self.is_playing = recorded is not None
        self._after: State = {}
        self._recent: dict[str, list[tuple[int, bool]]] = {}
        """The last few marks, and whether each follows a gap."""
        self.gaps = _GAPS
        self.is_whole = True
        """Whether no mark was dropped that a run from the start needs for the same numbers."""
        self.position = 0
        """The number of the next call."""

    def next(self, iterator: Iterator[Any]) -> Any:
        """Return the next item. Raises StopIteration."""
        number = self.position
        self.position += 1
        if self.is_playing:
            self._generators.set({name: marks[number] for name, marks in self._marks.items() if number in marks})
            return next(iterator)
        watched = self.later if number else self._generators
        if not watched:
            return next(iterator)
        before = watched.get()
        try:
            return next(iterator)
        finally:
            after = watched.get()
            for name, state in differing(before, after).items():
                self._mark(name, number, state)
                self._after[name] = after[name]

    def _mark(self, name: str, number: int, state: str) -> None:
        marks, recent = self._marks.setdefault(name, {}), self._recent.setdefault(name, [])
        marks[number] = state
        recent.append((number, state != self._after.get(name)))
        if len(recent) > self._keep:
            oldest, follows_gap = recent.pop(0)
            if not follows_gap:
                marks.pop(oldest, None)
        if len(marks) > 1 + self._keep + self.gaps:
            del marks[sorted(marks)[1]]
            self.is_whole = False

    def state_dict(self) -> State:
        """Return a copy of the marks."""
        return {name: dict(marks) for name, marks in self._marks.items()}


def digest(item: Any) -> int:
    """Return a checksum of all of a batch, but for what lies on a device."""
    return checksum(item)[0]

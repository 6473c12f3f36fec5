"""Running an iterator again with the random numbers that it had.

The model draws from the global generators between two batches, so their state at the start of a pass is not enough.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import torch

from coxless.training.elastic.loading.sources import Generators, State, differing

_VALUES, _PARTS = 64, 8
"""The most that a digest looks at: values of a tensor, and parts of a container."""


class Tape:
    """The state of each generator before the first call that drew from it, and before the last few."""

    def __init__(self, generators: Generators, later: Generators, *, keep: int, recorded: State | None) -> None:
        """Make a tape that records, or one that plays the `state_dict` of another.

        later: those of the generators that a call after the first can draw from. keep: how many draws are the last few.
        """
        self._generators, self._later, self._keep = generators, later, keep
        self._marks: dict[str, dict[int, str]] = {name: dict(marks) for name, marks in (recorded or {}).items()}
        self._playing = recorded is not None
        self.position = 0
        """The number of the next call."""

    def next(self, iterator: Iterator[Any]) -> Any:
        """Return the next item. Raises StopIteration."""
        number = self.position
        self.position += 1
        if self._playing:
            self._generators.set({name: marks[number] for name, marks in self._marks.items() if number in marks})
            return next(iterator)
        watched = self._later if number else self._generators
        if not watched:
            return next(iterator)
        before = watched.get()
        try:
            return next(iterator)
        finally:
            for name, state in differing(before, watched.get()).items():
                marks = self._marks.setdefault(name, {})
                marks[number] = state
                if len(marks) > 1 + self._keep:
                    del marks[sorted(marks)[1]]

    def record(self) -> None:
        """Stop playing."""
        self._playing = False

    def state_dict(self) -> State:
        """Return a copy of the marks."""
        return {name: dict(marks) for name, marks in self._marks.items()}


def digest(item: Any) -> int:
    """Return a checksum of the first values of a batch. It leaves out what lies on a device, or has an unknown type."""
    indices = type(item) is list and {int}.issuperset(map(type, item[:_PARTS]))  # the usual case, in each step
    return zlib.crc32(repr(item[:_PARTS] if indices else _excerpt(item, 3)).encode())


def _excerpt(item: Any, depth: int) -> object:
    if isinstance(item, int | float | str | bytes):
        return item[:_VALUES] if isinstance(item, str | bytes) else item
    if type(item) is torch.Tensor and item.is_cpu and item.layout is torch.strided and not item.is_nested:
        flat = item.detach().reshape(-1)
        return flat[:: max(1, len(flat) // _VALUES)].tolist()
    if depth and isinstance(item, Mapping | list | tuple):
        parts = item.values() if isinstance(item, Mapping) else item
        return [_excerpt(part, depth - 1) for part in islice(parts, _PARTS)]
    return None

"""Telling quickly that none of many objects has changed in place."""

from __future__ import annotations

import time
from collections.abc import Iterable, ValuesView
from itertools import chain
from operator import attrgetter, is_
from typing import Any

from torch import Tensor

from coxless.training.elastic.variables.kinds import NUMERIC, Kind, contents, fields, is_collection, kind_of, slots_of
from coxless.training.elastic.variables.numbers import SMALL_BYTES, generator_state, memory_of

_EXACT = 256
"""Longer lists are compared by `==`, which is twenty times as fast for the same objects, but takes 1.0 for 1."""
_READ_TENSORS = 16
"""So many small tensors are compared by value: collectives and writes to `.data` leave the version as it is."""
_ALWAYS = 10_000
"""More entries than these are not compared at every step, if steps are short."""
_SECONDS_PER_ENTRY = 3e-6
"""The pause between two such comparisons, about a hundred times what one takes."""
_version = attrgetter("_version")


def same(first: list[Any], second: list[Any]) -> bool:
    """Whether two lists hold the same objects."""
    if len(first) != len(second):
        return False
    if len(first) <= _EXACT:
        return all(map(is_, first, second))
    try:
        return first == second
    except (RuntimeError, ValueError, TypeError):  # Two different tensors or arrays have no truth value.
        return False


def is_readable(tensor: Tensor) -> bool:
    """Whether it is cheap to compare a tensor by value."""
    small = tensor.is_cpu and tensor.nbytes <= SMALL_BYTES and tensor.is_contiguous()
    return bool(small and tensor.data_ptr())  # FSDP frees the memory of tensors that stay.


def hides_changes(value: Any) -> bool:
    """Whether it is a tensor that has no version, since `inference_mode()` made it, and that is costly to read."""
    return type(value) is Tensor and value.is_inference() and not is_readable(value)


def fingerprint(value: Any) -> Any:
    """Something that differs once a tensor, an array or a generator has changed."""
    if isinstance(value, Tensor):
        version = None if value.is_inference() else value._version
        return version, value.data_ptr(), memory_of(value) if is_readable(value) else None
    return value.tobytes() if kind_of(type(value)) is Kind.ARRAY else generator_state(value)


class Snapshot:
    """What some mutable objects hold now, each without what its entries hold in turn.

    always: `seems_to_hold` is `holds`, however large they are.
    """

    def __init__(self, objects: Iterable[Any], *, always: bool = False) -> None:
        self.objects = list(objects)
        self._views: list[Any] = []
        self._viewless: list[Any] = []
        self._versioned: list[Tensor] = []
        self._numeric: list[Any] = []
        for each in self.objects:
            kind = kind_of(type(each))
            if kind is Kind.TENSOR and not each.is_inference():
                by_value = len(self._numeric) < _READ_TENSORS and is_readable(each)
                (self._numeric if by_value else self._versioned).append(each)
            elif kind in NUMERIC:
                self._numeric.append(each)
            elif is_collection(each):
                self._views.append(each)
            elif kind is Kind.CELL or slots_of(type(each)) or not isinstance(fields(each).values(), ValuesView):
                self._viewless.append(each)
            else:
                self._views += [fields(each).keys(), fields(each).values()]
        self._entries, self._marks = self._look()
        arrays = sum(each.nbytes for each in self._numeric if kind_of(type(each)) is Kind.ARRAY)
        self._size = len(self._entries) + 4 * len(self.objects) + 50 * len(self._numeric) + arrays // 256
        self._lazy = self._size > _ALWAYS and not always
        self._due = 0.0
        self._first = 3

    def holds(self) -> bool:
        """Whether all is as it was."""
        if not self.objects:
            return True
        entries, marks = self._look()
        return marks == self._marks and same(entries, self._entries)

    def seems_to_hold(self) -> bool:
        """As `holds`. But a large snapshot that has held in its first steps is compared for 1% of the time only."""
        if self._lazy:
            self._first -= 1
            if self._first < 0 and time.monotonic() < self._due:
                return True
            self._due = time.monotonic() + self._size * _SECONDS_PER_ENTRY
        return self.holds()

    def _look(self) -> tuple[list[Any], list[Any]]:
        views = [*self._views, *map(contents, self._viewless)]
        marks = [*map(len, views), *map(_version, self._versioned), *map(fingerprint, self._numeric)]
        return list(chain.from_iterable(views)), marks

"""A `Graph` in plain Python, for an interpreter whose memory layout is unknown."""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Any, override

import numpy as np
from torch import Tensor

from coxless.savepoints._internal.introspection.kinds import ATOMS, Kind, contents, has_dict, kind_of, slots_of
from coxless.savepoints.inferred_state.variables import checksums
from coxless.savepoints.inferred_state.variables.bulk.graph import Graph, Known, Route
from coxless.savepoints.inferred_state.variables.bulk.memory import Integers, same

_LEAVES = ATOMS | {bytes}
_HOLDERS = (Kind.TUPLE, Kind.COLLECTION, Kind.MAPPING, Kind.OBJECT, Kind.MODULE)


class PlainGraph(Graph):
    """Finds the same changes, but runs Python code for each object, and shares none with other graphs."""

    def __init__(self, items: list[Any], known: Known, others: Iterable[Graph] = ()) -> None:
        self._items, self._known, self.needs = items, known.ids, set()
        self._objects: dict[int, Any] = {}
        self._entries: dict[int, list[Any]] = {}
        self._sums: dict[int, object] = {}
        self._changed: set[int] = set()
        self._holders: dict[int, list[tuple[int | None, int]]] = defaultdict(list)
        """For each object: the id of each holder, or None for the container, and its position there."""
        waiting = deque[tuple[int | None, int, Any]]((None, *each) for each in enumerate(items))
        while waiting:
            holder, position, value = waiting.popleft()
            if type(value) in _LEAVES or (key := id(value)) in self._known:
                continue
            self._holders[key].append((holder, position))
            if key in self._objects:
                continue
            self._objects[key], kind = value, kind_of(type(value))
            if kind in _HOLDERS:
                self._entries[key] = _entries_of(value)
                waiting.extend((key, *each) for each in enumerate(self._inner(key)))
            elif kind not in (Kind.CONSTANT, Kind.OPAQUE, Kind.REPORTER):
                self._sums[key] = self._checksum(value)
        self.size = len(self._objects)

    def _inner(self, key: int) -> list[Any]:
        return [each for each in self._entries.get(key, ()) if type(each) not in _LEAVES]

    def _checksum(self, value: Any) -> object:
        has_shape = type(value) is np.ndarray or (isinstance(value, Tensor) and not value.is_nested)
        return checksums.of_items([value], self._known)[0], (value.dtype, value.shape) if has_shape else None

    @override
    def changed(self, moment: object) -> list[int]:
        found = [key for key, first in self._entries.items() if not same(_entries_of(self._objects[key]), first)]
        found += [key for key, first in self._sums.items() if self._checksum(self._objects[key]) != first]
        while found:
            if (key := found.pop()) not in self._changed:
                self._changed.add(key)
                found += [holder for holder, _ in self._holders[key] if holder is not None]
        return [index for index, each in enumerate(self._items) if id(each) in self._changed]

    @override
    def routes(self, addresses: Integers) -> dict[int, Route]:
        return {key: self._route(key) for key in addresses.tolist() if key in self._objects}

    def _route(self, key: int | None) -> Route:
        steps = []
        while key is not None:
            key, position = self._holders[key][0]
            steps.append(position)
        return steps[::-1]

    @override
    def follow(self, routes: Mapping[int, Route]) -> dict[int, Any]:
        targets = {place: key for key, places in self._holders.items() for place in places}
        found = {}
        for old, route in routes.items():
            key = None
            for position in route:
                key = targets.get((key, position), 0)
            if key:
                found[old] = self._objects[key]
        return found


def _entries_of(value: Any) -> list[Any]:
    """In the order of `batches`, since savepoints hold routes."""
    cls = type(value)
    if cls is dict:
        return [*value, *value.values()]
    if kind_of(cls) in (Kind.OBJECT, Kind.MODULE) and has_dict(cls) and not slots_of(cls):
        return [vars(value)]
    return list(contents(value))

"""All that the items of a large container reach, and which items have changed in any of it."""

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from coxless.savepoints.inferred_state.variables.bulk import memory
from coxless.savepoints.inferred_state.variables.bulk.batches import Check, Entries, batches
from coxless.savepoints.inferred_state.variables.bulk.memory import Integers, Mask

_DEEPEST = 16
"""At this level a checksum covers all the rest. A linked list would have a level for each link."""

type Route = list[int]
"""Names an object alike in each process: the index of an item, and a position in each object on the way from it."""


class _Level:
    """The objects at one distance from the container, in the order of their addresses."""

    def __init__(self, objects: list[Any], count: int) -> None:
        self.objects = objects
        self.changed: Mask = np.zeros(count, bool)
        """Whether each has changed at some time, or anything that it reaches."""
        self.checks: list[tuple[Integers, Check]] = []


class _Holders(NamedTuple):
    """For each of some entries: the index of the object that holds it, and which of that one's non-leaves it is."""

    parents: Integers
    positions: Integers

    def at(self, chosen: Integers | Mask) -> _Holders:
        return _Holders(self.parents[chosen], self.positions[chosen])


class _Edges(NamedTuple):
    """The `holders` in the level `upper` hold the objects `children` of `lower`, pair by pair."""

    upper: _Level
    holders: _Holders
    lower: _Level
    children: Integers | None
    """Rising indices. None stands for each object once."""


class Known:
    """The objects that are watched in another way, at which a graph ends."""

    def __init__(self, ids: Collection[int]) -> None:
        self.ids, self.addresses = ids, np.sort(np.fromiter(ids, np.int64, len(ids)))


class Graph:
    """Each object is compared once, however many items hold it, and an immutable one is never read again.

    The graph is that of the beginning. What an object gets later needs no watch: that object has changed for good.

    Args:
        items: Those of the container.
        known: Where to stop.
        others: Graphs that may have some of the objects already, as that of a list has those of its index.
    """

    def __init__(self, items: list[Any], known: Known, others: Iterable[Graph] = ()) -> None:
        self._top = _Level([], len(items))
        self._levels: list[_Level] = []
        self._edges: list[_Edges] = []
        self._tree: list[_Edges] = []
        """For each level, the edges by which its objects were found."""
        self.needs: set[Graph] = set()
        """The other graphs that it leads into."""
        self._alive: list[Any] = []
        """The known objects that it has met. A checksum may have their address."""
        self._compared_at: object = None
        self._build(items, known, list(others))
        if not self.needs and not any(each.checks for each in self._levels):
            self._levels, self._edges, self._tree = [], [], []
        self.size = sum(len(each.objects) for each in self._levels)
        """The number of objects that it compares or leads through."""

    def changed(self, moment: object) -> list[int]:
        """The indices of the items that have changed at some time. Calls with the same `moment` share one look."""
        self._compare(moment)
        indices: list[int] = np.flatnonzero(self._top.changed).tolist()
        return indices

    def routes(self, addresses: Integers) -> dict[int, Route]:
        """For those of these objects that it has: where each was at the beginning."""
        routes: dict[int, Route] = {}
        for depth, level in enumerate(self._levels):
            (found, indices), steps = _find(addresses, memory.addresses_of(level.objects)), []
            for edges in self._tree[depth::-1]:
                rows = indices if edges.children is None else edges.children.searchsorted(indices)
                indices, positions = edges.holders.at(rows)
                steps.append(indices if edges.upper is self._top else positions)
            routes.update(zip(addresses[found].tolist(), np.stack(steps[::-1], 1).tolist(), strict=True))
        return routes

    def follow(self, routes: Mapping[int, Route]) -> dict[int, Any]:
        """The inverse of `routes`, also for those of another process. It leaves out a route that leads nowhere."""
        found: dict[int, Any] = {}
        places = {key: (self._top, route[0], 0) for key, route in routes.items()}
        for step in itertools.count(1):
            if not places:
                break
            targets = self._targets(places.values())
            reached = {key: targets[place] for key, place in places.items() if place in targets}
            found |= {key: level.objects[at] for key, (level, at) in reached.items() if len(routes[key]) == step}
            places = {key: (*target, routes[key][step]) for key, target in reached.items() if key not in found}
        return found

    def _targets(self, places: Iterable[tuple[_Level, int, int]]) -> dict[object, tuple[_Level, int]]:
        """For a level, an index and a position: the level and the index of the entry there."""
        wanted, targets = defaultdict[_Level, list[int]](list), dict[object, tuple[_Level, int]]()
        for level, index, _ in places:
            wanted[level].append(index)
        for edges in (each for graph in (self, *self.needs) for each in graph._edges if each.upper in wanted):
            rows = np.flatnonzero(np.isin(edges.holders.parents, wanted[edges.upper]))
            columns = (*edges.holders.at(rows), rows if edges.children is None else edges.children[rows])
            for parent, position, child in np.stack(columns, 1).tolist():
                targets[edges.upper, parent, position] = edges.lower, child
        return targets

    def _build(self, items: list[Any], known: Known, others: list[Graph]) -> None:
        upper, entries = self._top, Entries(items, np.ones(len(items), np.int8))
        parents = np.flatnonzero(~entries.leaves).astype(np.int32)
        holders, children = _Holders(parents, np.zeros(len(parents), np.int8)), entries.addresses[parents]
        while len(children):
            upper = self._add_level(upper, holders, children, known, others)
            del holders, children  # They are as large as the next ones.
            holders, children = self._look_at(upper, known)

    def _add_level(
        self, upper: _Level, holders: _Holders, entries: Integers, known: Known, others: list[Graph]
    ) -> _Level:
        """Link the entries that some level has already, and make a level of the others."""
        order = entries.argsort(kind="stable")
        holders, children = holders.at(order), entries[order]
        del order
        if len(met := _common(known.addresses, children)):
            self._alive += memory.objects_at(met)
            found = _find(children, met)[0]
            holders, children = holders.at(~found), children[~found]
        for graph in (self, *others):
            for level in graph._levels:
                if len(_common(children, among := memory.addresses_of(level.objects))):
                    found, places = _find(children, among)
                    self._edges.append(_Edges(upper, holders.at(found), level, places))
                    self.needs |= {graph, *graph.needs} - {self}
                    holders, children = holders.at(~found), children[~found]
        is_first, indices = np.ones(len(children), bool), None
        is_first[1:] = children[1:] != children[:-1]
        if not is_first.all():
            children, indices = children[is_first], is_first.cumsum(dtype=np.int32) - 1
        self._levels.append(level := _Level(memory.objects_at(children), len(children)))
        self._edges.append(edges := _Edges(upper, holders, level, indices))
        self._tree.append(edges)
        return level

    def _look_at(self, level: _Level, known: Known) -> tuple[_Holders, Integers]:
        """Give a level its checks, and return what its objects hold besides leaves."""
        parents: list[Integers] = [np.empty(0, np.int32)]
        positions: list[Integers] = [np.empty(0, np.int8)]
        children, whole = [], len(self._levels) == _DEEPEST
        for indices, entries, check in batches(memory.addresses_of(level.objects), known.ids, whole=whole):
            if check is not None:
                level.checks.append((indices, check))
            if entries is not None and (inner := ~entries.leaves).any():
                parents.append(indices.repeat(entries.counts)[inner])
                positions.append(_positions(parents[-1]))
                children += memory.objects_at(entries.addresses[inner])
        return _Holders(np.concatenate(parents), np.concatenate(positions)), memory.addresses_of(children)

    def _compare(self, moment: object) -> None:
        if self._compared_at is moment:
            return
        self._compared_at = moment
        for other in self.needs:
            other._compare(moment)
        for level in self._levels:
            addresses = memory.addresses_of(level.objects)
            for indices, check in level.checks:
                if np.count_nonzero(changed := check(addresses.take(indices))):
                    level.changed[indices[changed]] = True
        while sum(map(_pass_up, reversed(self._edges))):  # An edge may lead back to an earlier level.
            pass


def _positions(parents: Integers) -> Integers:
    """Count from 0 within each run of equal numbers."""
    positions = np.arange(len(parents), dtype=np.int32)
    positions[1:] -= np.maximum.accumulate(positions[1:] * (parents[1:] != parents[:-1]))
    return positions.astype(np.int8) if positions.max() < 128 else positions


def _pass_up(edges: _Edges) -> bool:
    """Mark the parents of changed children. Returns whether any of those is new."""
    if not edges.lower.changed.any():
        return False
    parents = edges.holders.parents[edges.lower.changed[slice(None) if edges.children is None else edges.children]]
    is_new = not edges.upper.changed[parents].all()
    edges.upper.changed[parents] = True
    return is_new


def _common(first: Integers, second: Integers) -> Integers:
    """The addresses that two sorted arrays share. It takes the time and the memory of the shorter one."""
    shorter, longer = sorted((first, second), key=len)
    return shorter[_find(shorter, longer)[0]]


def _find(addresses: Integers, among: Integers) -> tuple[Mask, Integers]:
    """Which addresses are among these sorted ones, and the places of those."""
    if not len(among):
        return np.zeros(len(addresses), bool), among
    places = among.searchsorted(addresses)
    found = among.take(places, mode="clip") == addresses
    return found, places[found].astype(np.int32)

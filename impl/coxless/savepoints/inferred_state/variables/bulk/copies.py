"""One copy of a large container's entries for all loops, for as long as the container does not change."""

import functools
import weakref
from array import array
from collections.abc import Sequence
from itertools import compress, count
from typing import Any

import numpy as np

from coxless.savepoints._internal.introspection.kinds import ATOMS, contents
from coxless.savepoints.inferred_state.variables.bulk import memory
from coxless.savepoints.inferred_state.variables.bulk.memory import Integers, same

LONG = 256
"""From so many entries on, a copy is worth sharing."""
_latest: weakref.WeakValueDictionary[int, ShallowCopy] = weakref.WeakValueDictionary()


class ShallowCopy:
    """The `contents` that a container had, in `items`. Nobody may change that list."""

    def __init__(self, container: Any) -> None:
        self._container = container
        self.items = list(contents(container))

    @staticmethod
    def of(container: Any) -> ShallowCopy:
        """A copy of what it holds now: the last one if that is still in use and current, or else a new one."""
        copy = _latest.get(id(container))
        if copy is None or not copy.is_current():
            copy = _latest[id(container)] = ShallowCopy(container)
        return copy

    def is_current(self) -> bool:
        """Whether the container holds the same objects, in the same order."""
        return type(self._container) in (tuple, frozenset) or same(contents(self._container), self.items)

    @functools.cached_property
    def types(self) -> set[type]:
        """The types of the items."""
        return set(map(type, self.items))

    @functools.cached_property
    def beyond_atoms(self) -> Sequence[int]:
        """The indices of the items that are no atoms."""
        if self.types <= ATOMS or self.types.isdisjoint(ATOMS):
            return () if self.types <= ATOMS else range(len(self.items))
        return array("I", compress(count(), map((self.types - ATOMS).__contains__, map(type, self.items))))

    def index(self, value: Any) -> int | None:
        """The last index of this very object."""
        if type(value) not in self.types:
            return None
        addresses, order = self._by_address
        place = addresses.searchsorted(id(value), "right") - 1
        return int(order[place]) if addresses[place] == id(value) else None

    def indices(self, values: list[Any]) -> Integers:
        """The `index` of each, or -1."""
        (addresses, order), wanted = self._by_address, memory.addresses_of(values)
        rising, found = wanted.argsort(), np.empty(len(values), np.int32)  # a search in order stays in the cache
        places = addresses.searchsorted(wanted[rising], "right") - 1
        found[rising] = np.where(addresses[places] == wanted[rising], order[places], -1)
        return found

    @functools.cached_property
    def _by_address(self) -> tuple[Integers, Integers]:
        addresses = memory.addresses_of(self.items)
        order = addresses.argsort(kind="stable")
        return addresses[order], order.astype(np.int32)

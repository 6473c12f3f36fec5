"""Objects of one type that are compared together, each without what its entries hold in turn."""

import functools
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterator
from functools import partial
from operator import attrgetter, iadd
from typing import Any, NamedTuple

import numpy as np
import xxhash
from torch import Tensor, nn

from coxless.savepoints._internal.introspection.kinds import Kind, contents, has_dict, kind_of, slots_of
from coxless.savepoints.inferred_state.variables import checksums
from coxless.savepoints.inferred_state.variables.bulk import memory
from coxless.savepoints.inferred_state.variables.bulk.memory import Integers, Mask
from coxless.savepoints.inferred_state.variables.bulk.tensors import TensorChecksums

_BATCH, _TENSORS, _ENTRIES = 4000, 500, 32_000
"""So many objects stay in the processor's cache from one pass over them to the next."""
_PLAIN_ITERATORS = tuple(each.__iter__ for each in (list, tuple, set, frozenset, deque))

type Check = Callable[[Integers], Mask]
"""Takes the addresses of a batch, and tells which of its objects have changed."""


class Entries:
    """What some objects hold, one object after the other, and how many entries each has."""

    def __init__(self, objects: list[Any], counts: Integers) -> None:
        self.objects, self.counts, self.addresses = objects, counts, memory.addresses_of(objects)

    @functools.cached_property
    def leaves(self) -> Mask:
        """Which of them are numbers, strings or None."""
        types = memory.types_at(self.addresses)
        found: Mask = types == id(str)
        for each in (int, float, bool, bytes, type(None)):
            found |= types == id(each)
        return found


class Batch(NamedTuple):
    """Some of the objects that were given to `batches`."""

    indices: Integers
    entries: Entries | None
    """What has to be watched in turn."""
    check: Check | None
    """None if they are immutable."""


type _Look = Callable[[Integers], tuple[Entries | None, Check | None]]
"""Takes the first look at a batch."""


def batches(addresses: Integers, known: Container[int], *, whole: bool) -> Iterator[Batch]:
    """Take the first look at some objects.

    Args:
        addresses: Of objects that the caller keeps alive, as it does all entries that are no `leaves`.
        known: The ids of the objects that are watched in another way.
        whole: Cover all that each reaches by a checksum, and give no entries.
    """
    for indices in _groups(memory.types_at(addresses)):
        cls = type(memory.objects_at(addresses[indices[:1]])[0])
        if kind_of(cls) in (Kind.CONSTANT, Kind.OPAQUE, Kind.REPORTER):
            continue
        ways = [] if whole else list(_ways(cls, addresses[indices]))
        for chosen, size, look in ways or [(slice(None), _BATCH, partial(_by_checksums, partial(_of_items, known)))]:
            alike = indices[chosen]
            for start in range(0, len(alike), size):
                some = alike[start : start + size]
                yield Batch(some, *look(addresses[some]))


def _ways(cls: Any, addresses: Integers) -> Iterator[tuple[Integers | slice, int, _Look]]:
    """For the instances of a class: which of them, in batches of what size, get which look. Nothing if none fits."""
    kind, every = kind_of(cls), slice(None)
    if cls is list and memory.READS_LISTS:
        lengths = memory.lengths_at(addresses).clip(max=memory.LONGEST_LIST + 1).astype(np.int16)
        for alike in _groups(lengths):
            if (length := int(lengths[alike[0]])) > memory.LONGEST_LIST:
                yield alike, 1, _by_addresses_of_one
            else:
                yield alike, min(_BATCH, _ENTRIES // max(length, 1)), partial(_by_addresses, length)
    elif cls is dict:
        yield every, _BATCH, partial(_by_identity, _pairs)
    elif cls in (Tensor, nn.Parameter):
        yield every, _TENSORS, _by_numbers
    elif cls is np.ndarray:
        yield every, _BATCH, partial(_by_checksums, _of_arrays)
    elif kind is Kind.MAPPING and cls.items in (dict.items, OrderedDict.items):
        yield every, _BATCH, partial(_by_identity, _contents)
    elif kind in (Kind.TUPLE, Kind.COLLECTION) and cls.__iter__ in _PLAIN_ITERATORS:
        yield every, _BATCH, _once if kind is Kind.TUPLE else partial(_by_identity, _items)
    elif kind in (Kind.OBJECT, Kind.MODULE):
        is_plain = has_dict(cls) and not slots_of(cls) and not issubclass(cls, threading.local)
        yield every, _BATCH, partial(_by_identity, _namespaces if is_plain else _contents)


def _groups(keys: Integers) -> list[Integers]:
    """The indices of equal keys, each in rising order."""
    if len(keys) and (keys == keys[0]).all():
        return [np.arange(len(keys), dtype=np.int32)]
    order = keys.argsort(kind="stable").astype(np.int32)
    keys = keys[order]
    return np.split(order, np.flatnonzero(keys[1:] != keys[:-1]) + 1) if len(keys) else []


# --- The ways to read entries


def _joined(rows: list[Any]) -> Entries:
    """rows: plain lists or tuples."""
    counts = memory.lengths_at(memory.addresses_of(rows))
    return Entries(functools.reduce(iadd, rows, []), counts)


def _items(addresses: Integers) -> Entries:
    return _joined(list(map(tuple, memory.objects_at(addresses))))


def _contents(addresses: Integers) -> Entries:
    return _joined(list(map(contents, memory.objects_at(addresses))))


def _pairs(addresses: Integers) -> Entries:
    return _joined([(*each, *each.values()) for each in memory.objects_at(addresses)])


def _namespaces(addresses: Integers) -> Entries:
    return Entries(list(map(vars, memory.objects_at(addresses))), np.ones(len(addresses), np.int8))


# --- The ways to compare


def _once(addresses: Integers) -> tuple[Entries, None]:
    return _items(addresses), None


def _by_identity(read: Callable[[Integers], Entries], addresses: Integers) -> tuple[Entries, Check]:
    entries = read(addresses)
    return entries, partial(_have_other_entries, read, entries.objects, entries.counts)


def _have_other_entries(
    read: Callable[[Integers], Entries], entries: list[Any], counts: Integers, addresses: Integers
) -> Mask:
    now, before = read(addresses), memory.addresses_of(entries)
    changed: Mask = now.counts != counts
    if changed.any() or (now.addresses != before).any():
        differs = now.addresses[np.repeat(~changed, now.counts)] != before[np.repeat(~changed, counts)]
        changed[np.repeat(np.flatnonzero(~changed), counts[~changed])[differs]] = True
    return changed


def _by_addresses(length: int, addresses: Integers) -> tuple[Entries | None, Check]:
    if not length:
        return None, _are_filled
    entries = _joined(memory.objects_at(addresses))
    if (entries.counts != length).any() or len(entries.objects) != length * len(addresses):
        return _by_identity(_items, addresses)  # Another thread has resized one.
    return entries, _ListChecksums(entries, length)


def _are_filled(addresses: Integers) -> Mask:
    return memory.lengths_at(addresses) > 0


class _ListChecksums:
    """A checksum of the addresses in each list. The items are kept alive, so that no other gets their address."""

    def __init__(self, entries: Entries, length: int) -> None:
        self._factors, self._alive = _factors()[:length], _leaves_among(entries)
        self._sums = entries.addresses.reshape(-1, length) @ self._factors

    def __call__(self, addresses: Integers) -> Mask:
        equal, rows = memory.items_of_lists(addresses, len(self._factors))
        equal[equal] = rows @ self._factors == self._sums[equal]
        return ~equal


def _by_addresses_of_one(addresses: Integers) -> tuple[Entries, Check]:
    entries = _items(addresses)
    return entries, _LongListChecksum(entries)


class _LongListChecksum:
    """The same for a single list of any length."""

    def __init__(self, entries: Entries) -> None:
        self._length, self._alive = len(entries.objects), _leaves_among(entries)
        self._sum = xxhash.xxh3_64_intdigest(entries.addresses.data)

    def __call__(self, addresses: Integers) -> Mask:
        items = memory.items_of_list(int(addresses[0]), self._length)
        return np.array([items is None or xxhash.xxh3_64_intdigest(items.data) != self._sum])


def _leaves_among(entries: Entries) -> object:
    """One reference to each: a mask of a thousand ones needs no second thousand."""
    return memory.kept_alive(memory.distinct(entries.addresses[entries.leaves]))


@functools.cache
def _factors() -> Integers:
    """Those of a multilinear hash modulo 2**64. They are odd, so a single other item always gives another sum."""
    return np.random.default_rng(0).integers(-(2**63), 2**63, memory.LONGEST_LIST) | 1


def _by_numbers(addresses: Integers) -> tuple[None, Check]:
    return None, TensorChecksums(memory.objects_at(addresses))


def _by_checksums(read: Callable[[list[Any]], Integers], addresses: Integers) -> tuple[None, Check]:
    first = read(memory.objects_at(addresses))
    return None, lambda now: read(memory.objects_at(now)) != first


def _of_items(known: Container[int], items: list[Any]) -> Integers:
    return np.frombuffer(checksums.of_items(items, known), np.int64)


def _of_arrays(arrays: list[Any]) -> Integers:
    """An array can get another shape or dtype in place, with the same bytes."""
    forms = np.fromiter(map(hash, map(attrgetter("dtype", "shape"), arrays)), np.int64, len(arrays))
    return _of_items((), arrays) ^ forms

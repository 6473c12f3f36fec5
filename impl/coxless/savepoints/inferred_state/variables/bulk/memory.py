"""Reads CPython's objects where they lie, many at a time. It is the only module that knows their layout.

Python code writes a reference count for each object that it looks at. That is slow, and copies each page that the
process shares with its forked workers. Nothing here writes to an object, and the caller has to keep alive each one
whose address it passes.

Patches:
    - The raw memory of lists, dicts and other objects of CPython is read through `ctypes` and numpy, to compare large
      data without copying its pages. Nothing is written. A probe checks their layout first.
    - torch's C++ `TensorImpl` and `StorageImpl` are read at offsets that a probe finds, to compare many small tensors
      at once. If the probe fails, they are compared one by one.
"""

import ctypes
import functools
import sys
import sysconfig
from collections.abc import Iterator
from operator import is_
from typing import Any

import numpy as np
import xxhash
from numpy.typing import NDArray

from coxless.errors import CoxlessError

type Integers = NDArray[np.signedinteger[Any]]
type Mask = NDArray[np.bool_]

LONGEST_LIST = 2048
"""For `items_of_lists`, which keeps a view for each length."""

_WORD, _SPACE = 8, 1 << 48
_LENGTH = object.__basicsize__
_TYPE, _ITEMS = _LENGTH - _WORD, _LENGTH + _WORD
_SHORT = 64
_UNDER_THE_GIL = 500
"""For more elements numpy releases it."""
_PIECE, _MOST_PIECES = 1024, 16
"""With more pieces for each range, hashing each in place is quicker."""
_ARGUMENTS = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t


def _word(address: int) -> int:
    return ctypes.c_int64.from_address(address).value


def _has_known_layout() -> bool:
    if sys.implementation.name != "cpython" or ctypes.sizeof(ctypes.c_void_p) != _WORD:
        return False
    probes = [[None] * 3, (None,) * 5, dict.fromkeys(range(7))]
    return (
        all((_word(id(each) + _TYPE), _word(id(each) + _LENGTH)) == (id(type(each)), len(each)) for each in probes)
        and list.__basicsize__ == _ITEMS + 2 * _WORD
        and id(probes) < _SPACE
        and all(_word(_word(id(probes) + _ITEMS) + at * _WORD) == id(each) for at, each in enumerate(probes))
    )


if not _has_known_layout():
    raise CoxlessError("coxless cannot read the objects of this Python: use 64-bit CPython, or --state explicit")
_memcmp = ctypes.PYFUNCTYPE(ctypes.c_int, *_ARGUMENTS)(("memcmp", ctypes.pythonapi))  # These keep the GIL.
_memcpy = ctypes.PYFUNCTYPE(ctypes.c_void_p, *_ARGUMENTS)(("memcpy", ctypes.pythonapi))
READS_LISTS = not sysconfig.get_config_var("Py_GIL_DISABLED")
"""Only the GIL keeps another thread from freeing the items of a list while they are read."""


class _Region:
    """Memory for numpy to view, read-only. The view keeps the owner alive."""

    def __init__(self, start: int, count: int, dtype: str, stride: int, owner: object = None) -> None:
        self.owner = owner
        self.__array_interface__ = {"data": (start, True), "shape": (count,), "typestr": dtype, "strides": (stride,)}


class _Space:
    """All memory from an offset on, which numpy needs to be above 0. The class keeps a debugger from printing it."""

    def __init__(self, offset: int, dtype: str = "i8", stride: int = _WORD) -> None:
        # As an NDArray, the nested indices in `items_of_lists` would take mypy five minutes.
        self.at: Any = np.asarray(_Region(offset, _SPACE // stride, dtype, stride))


_space = functools.cache(_Space)


def _field(offset: int, addresses: Integers) -> Integers:
    words: Integers = _space(offset).at.take(addresses >> 3)
    return words


def addresses_of(objects: list[Any]) -> Integers:
    """The `id` of each item, as a view that keeps the list alive. Nobody may change the list meanwhile."""
    start = ctypes.c_void_p.from_address(id(objects) + _ITEMS).value
    return np.asarray(_Region(start, len(objects), "i8", _WORD, objects)) if start else np.empty(0, np.int64)


def objects_at(addresses: Integers) -> list[Any]:
    """The inverse of `addresses_of`."""
    found: list[Any] = _as_objects(addresses).tolist()
    return found


def kept_alive(addresses: Integers) -> object:
    """References that cost the garbage collector no time. It cannot see them, so they must be part of no cycle."""
    return _as_objects(addresses).copy()


def _as_objects(addresses: Integers) -> NDArray[np.object_]:
    own = np.ascontiguousarray(addresses, np.int64)
    return np.asarray(_Region(own.__array_interface__["data"][0], len(own), "O", _WORD, own))


def distinct(addresses: Integers) -> Integers:
    """Each address once, in rising order."""
    rising = np.sort(addresses)
    return np.concatenate([rising[:1], rising[1:][rising[1:] != rising[:-1]]])


def types_at(addresses: Integers) -> Integers:
    """The `id` of the type of each object."""
    return _field(_TYPE, addresses)


def lengths_at(addresses: Integers) -> Integers:
    """The length of each list, tuple or dictionary."""
    return _field(_LENGTH, addresses)


def words_at(addresses: Integers, count: int) -> Integers:
    """A row of so many words from each address on."""
    words: Integers = _space(_WORD, f"V{count * _WORD}").at[(addresses >> 3) - 1].view(np.int64)
    return words.reshape(-1, count)


def items_of_lists(lists: Integers, length: int) -> tuple[Mask, Integers]:
    """Which lists have this length, which is not 0, and for each of those a row with the addresses of its items."""
    lengths, buffers, rows = _space(_LENGTH), _space(_ITEMS), _space(_WORD, f"V{length * _WORD}")
    words, fits, found = lists >> 3, [], []
    for start in range(0, len(words), _UNDER_THE_GIL):
        some = words[start : start + _UNDER_THE_GIL]
        # One line and no call: between lines under a debugger, and at a call, another thread may resize a list.
        found.append(rows.at[(buffers.at[some[fit := lengths.at[some] == length]] >> 3) - 1])
        fits.append(fit)
    return np.concatenate(fits), np.concatenate(found).view(np.int64).reshape(-1, length)


def items_of_list(address: int, length: int) -> Integers | None:
    """The addresses of the items of one list, however long; None if it has another length."""
    items = np.empty(length, np.int64)
    target, (own_length, buffer) = items.ctypes.data, _header(address)
    return items if own_length.value == length and _memcpy(target, buffer, length * _WORD) else None


def bytes_at(addresses: Integers, sizes: Integers) -> Iterator[memoryview]:
    """A view of each of these ranges of memory."""
    starts, everything = addresses - 1, _space(1, "u1", 1).at.data
    return (everything[start:stop] for start, stop in zip(starts.tolist(), (starts + sizes).tolist(), strict=True))


def checksum_at(addresses: Integers, sizes: Integers) -> int:
    """One checksum of all these ranges. Short ones are gathered in pieces of one size, of which two may overlap."""
    width = min(int(sizes.min()), _PIECE)
    if not width or (counts := (sizes + (width - 1)) // width).sum() > _MOST_PIECES * len(sizes):
        return hash(tuple(map(xxhash.xxh3_64_intdigest, bytes_at(addresses, sizes))))
    ends = counts.cumsum()
    starts = (addresses - (ends - counts) * width).repeat(counts) + np.arange(0, ends[-1] * width, width)
    starts[ends - 1] = addresses + sizes - width
    return xxhash.xxh3_64_intdigest(_space(1, f"V{width}", 1).at[starts - 1].data)


def body_of(value: object) -> bytes:
    """A copy of the native fields of an object, without its reference count."""
    return ctypes.string_at(id(value) + _LENGTH, type(value).__basicsize__ - _LENGTH)


def same(first: list[Any], second: list[Any]) -> bool:
    """Whether two lists hold the same objects."""
    length = len(first)
    if length < _SHORT or not READS_LISTS or type(first) is not list or type(second) is not list:
        return length == len(second) and all(map(is_, first, second, strict=False))
    (one, left), (other, right) = _header(id(first)), _header(id(second))
    return one.value == other.value == length and not _memcmp(left, right, length * _WORD)


def _header(address: int) -> tuple[ctypes.c_ssize_t, ctypes.c_void_p]:
    """The length and the buffer of a list, as live views: so no call lies between a test of one and a use of both."""
    return ctypes.c_ssize_t.from_address(address + _LENGTH), ctypes.c_void_p.from_address(address + _ITEMS)

"""Checksums of what is too large to copy, or shows no attributes. What is serialized is never read back."""

import io
import itertools
import warnings
from array import array
from collections.abc import Container
from marshal import dumps
from pathlib import Path
from pickle import Pickler
from typing import Any

import xxhash
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.bits import storage_of
from coxless.savepoints._internal.introspection.kinds import Kind, contents, kind_of
from coxless.savepoints.inferred_state.variables.snapshot import fingerprint

MAPPED_BYTES = 1 << 30
"""A larger mapped file is not read for a checksum: it may be far larger than the memory."""
MAY_BE_MAPPED = 1 << 20
_WITHOUT_REFERENCES = 2
"""The newest format of `marshal` that does not depend on reference counts."""
_WITH_ENTRIES = (Kind.TUPLE, Kind.COLLECTION, Kind.MAPPING, Kind.OBJECT, Kind.MODULE, Kind.CELL)


def of_tensor(tensor: Tensor) -> object:
    """A checksum of all its bits; None for a large file that it can write to."""
    own = local(tensor)
    if own.is_cpu and own.nbytes > MAY_BE_MAPPED and not own.untyped_storage().resizable():
        permissions = _mapped_as(own.data_ptr())
        if permissions and b"w" not in permissions:
            return "read-only"
        if permissions and own.nbytes > MAPPED_BYTES:
            if b"s" in permissions:
                return None
            if not _has_private_pages(own.data_ptr()):
                return "as in the file"
    return fingerprint(tensor)


def _holds(line: bytes, address: int) -> bool:
    start, end = (int(each, 16) for each in line.split(maxsplit=1)[0].split(b"-"))
    return start <= address < end


def _mapped_as(address: int) -> bytes:
    """The permissions of the mapped file at this address, such as "rw-p"; nothing for other memory."""
    for line in Path("/proc/self/maps").read_bytes().splitlines():
        if _holds(line, address):
            _, permissions, _, _, inode, *_ = line.split()
            return permissions * (inode != b"0" and not line.endswith(b"(deleted)"))  # shared memory is a deleted file
    return b""


def _has_private_pages(address: int) -> bool:
    """A write to a private mapping, as `torch.load(mmap=True)` makes, gives the process its own copy of the page."""
    inside = False
    for line in Path("/proc/self/smaps").read_bytes().splitlines():
        name, value, *_ = *line.split(), b""
        if not name.endswith(b":"):
            inside = _holds(line, address)
        elif inside and name in (b"Anonymous:", b"Swap:") and int(value):
            return True
    return False


class _Hashing(Pickler):
    def __init__(self) -> None:
        self.hasher = xxhash.xxh3_64()
        self.write = self.hasher.update
        super().__init__(self, protocol=5)
        self.fast = True  # The memo would make the bytes depend on which equal strings are one object.

    def reducer_override(self, value: Any) -> Any:
        """Unlike `persistent_id`, this is not called for each string of a data frame."""
        if issubclass(type(value), Tensor) and storage_of(value):
            return str, (repr(fingerprint(value)),)
        if value is not str and (kind_of(type(value)) in (Kind.REPORTER, Kind.MODULE) or callable(value)):
            return str, (id(value),)
        return NotImplemented


def of_native(value: Any) -> object:
    """A checksum of an object whose attributes do not show its state; None if nothing shows it."""
    cls = type(value)
    try:
        if isinstance(value, io.IOBase):
            return value.closed or not value.seekable() or value.tell()
        if cls is itertools.count:
            return repr(value)
        if hasattr(cls, "qsize") or hasattr(cls, "hexdigest"):
            return value.qsize() if hasattr(cls, "qsize") else value.hexdigest()
        pickler = _Hashing()
        with warnings.catch_warnings(action="ignore"):
            pickler.dump(value.__reduce_ex__(5) if callable(value) else value)
    except Exception:  # noqa: BLE001  It has run the code of any library.
        return None
    return pickler.hasher.intdigest()


def of_items(items: list[Any], known: Container[int]) -> array[int]:
    """A checksum for each item and all that it reaches, up to the objects with these ids."""
    try:
        texts = map(dumps, items, itertools.repeat(_WITHOUT_REFERENCES))
        return array("Q", map(xxhash.xxh3_64_intdigest, texts))
    except ValueError:
        seen: dict[int, object] = {}
        return array("Q", (_deep(each, known, seen) for each in items))


def _deep(item: Any, known: Container[int], seen: dict[int, object]) -> int:
    hasher, waiting = xxhash.xxh3_64(), [item]
    while waiting:
        value = waiting.pop()
        try:
            hasher.update(dumps(value, _WITHOUT_REFERENCES))
            continue
        except ValueError:
            kind, mark = kind_of(type(value)), id(value)
        if mark in known or mark in seen or kind in (Kind.OPAQUE, Kind.REPORTER, Kind.CONSTANT):
            hasher.update(repr(value if kind is Kind.CONSTANT else mark).encode())
            continue
        seen[mark] = value
        if kind in _WITH_ENTRIES:
            waiting += [*(entries := contents(value)), len(entries)]
        elif isinstance(value, Tensor) and storage_of(value):
            hasher.update(repr(of_tensor(value)).encode())
        else:
            hasher.update(repr(fingerprint(value) if kind is Kind.GENERATOR else of_native(value)).encode())
    return hasher.intdigest()

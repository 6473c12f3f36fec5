"""Slots whose bytes lie in several files, or on another machine."""

import mmap
import os
import threading
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple, Self

import numpy as np

from coxless.errors import CorruptStateError
from coxless.savepoints.machine import Saved
from coxless.savepoints.slots import BASE, Base, Reader


class File:
    """Owns a descriptor, and closes it when no image needs it any more."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        weakref.finalize(self, os.close, descriptor).atexit = False

    @cached_property
    def mapped(self) -> memoryview:
        """A read-only mmap of the file.

        Linux refuses a private writable mapping that is larger than its memory, and ROCm copies such a mapping.
        """
        return memoryview(mmap.mmap(self.descriptor, 0, access=mmap.ACCESS_READ))


def read_at(descriptor: int, buffer: memoryview, offset: int) -> None:
    """Fill `buffer` from a file at `offset`, repeating short reads. Raises OSError, also if the file ends early."""
    while buffer:
        if not (size := os.preadv(descriptor, [buffer], offset)):
            raise OSError(f"a file has ended {len(buffer)} bytes early")
        buffer, offset = buffer[size:], offset + size


class Bases:
    """The bases on this machine, each once, and for as long as anything refers to its file. For any thread."""

    def __init__(self) -> None:
        self._files: weakref.WeakValueDictionary[Base, File] = weakref.WeakValueDictionary()
        self._lock = threading.Lock()

    def get(self, base: Base) -> File | None:
        """Its file, if it is here."""
        return self._files.get(base)

    def add(self, base: Base, file: File) -> File:
        """Offer a file that is completely written. Returns the one to use."""
        with self._lock:
            return self._files.setdefault(base, file)


class Extent(NamedTuple):
    """Consecutive bytes of a file."""

    file: File
    offset: int
    length: int


class Image(Reader):
    """A slot on this machine. In a mirror, the tensors that the machine has itself are extents of its own slots.

    A launcher maps no slot. A file that fails would end it with SIGBUS, and the OOM killer counts mapped pages.
    """

    def __init__(
        self, extents: Sequence[Extent], number: int, find: Callable[[Base], File | None] = lambda base: None
    ) -> None:
        """find: gives the file of the slot's base. Raises CorruptStateError."""
        self.extents = extents
        self._starts = [0, *accumulate(each.length for each in extents)]
        super().__init__(number)
        self.base_file = find(self.base) if self.base else None
        if self.base and self.base_file is None:
            raise CorruptStateError(f"the frozen weights {self.base.key} of a slot are missing")

    @classmethod
    def of_file(cls, descriptor: int, number: int, find: Callable[[Base], File | None] = lambda base: None) -> Self:
        """The slot in one file, apart from its base. It owns the descriptor."""
        return cls([Extent(File(descriptor), 0, os.fstat(descriptor).st_size)], number, find)

    def cut(self, offset: int, length: int) -> Iterator[Extent]:
        """Where these bytes of the slot lie. Raises CorruptStateError if it has no such bytes."""
        if self.base and self.base_file and BASE <= offset <= offset + length <= BASE + self.base.size:
            yield Extent(self.base_file, offset - BASE, length)
            return
        if not 0 <= offset <= offset + length <= self._starts[-1]:
            raise CorruptStateError(f"a slot of {self._starts[-1]} bytes has no {length} bytes at {offset}")
        while length:
            number = bisect_right(self._starts, offset) - 1
            extent, skipped = self.extents[number], offset - self._starts[number]
            taken = min(length, extent.length - skipped)
            yield Extent(extent.file, extent.offset + skipped, taken)
            offset, length = offset + taken, length - taken

    def read(self, offset: int, length: int) -> memoryview:
        """A copy of these bytes."""
        extents = list(self.cut(offset, length))
        buffer = rest = np.empty(length, np.uint8).data
        for file, start, size in extents:
            read_at(file.descriptor, rest[:size], start)
            rest = rest[size:]
        return buffer


class MappedImage(Image):
    """A memory-mapped slot, as a rank reads it. The next savepoint in the slot overwrites the mapped bytes."""

    def read(self, offset: int, length: int) -> memoryview:
        """Return a read-only view of `length` bytes at `offset`.

        A range in one extent, as a tensor is, is not copied.
        """
        pieces = [file.mapped[start : start + size] for file, start, size in self.cut(offset, length)]
        return pieces[0] if len(pieces) == 1 else memoryview(bytearray().join(pieces))


class Remote(Reader):
    """A slot on another machine."""

    def __init__(self, fill: Callable[[int, memoryview], None], number: int) -> None:
        """fill: copies the bytes at an offset into a buffer."""
        self._fill = fill
        super().__init__(number)

    def read(self, offset: int, length: int) -> memoryview:
        """Each call fetches them."""
        buffer = np.empty(length, np.uint8).data
        self._fill(offset, buffer)
        return buffer


class Held(NamedTuple):
    """The slots of one savepoint that are on this machine, by the ranks that one machine has run."""

    saved: Saved
    parts: dict[range, list[Image]]

    def slot(self, rank: int) -> Image | None:
        """That of a rank."""
        return next((slots[rank - ranks.start] for ranks, slots in self.parts.items() if rank in ranks), None)

    def files(self) -> set[File]:
        """The files that hold the bytes of these slots."""
        slots = [slot for slots in self.parts.values() for slot in slots]
        return {each.file for slot in slots for each in slot.extents} | {*filter(None, (s.base_file for s in slots))}

    def first_ranks(self) -> dict[Base, int]:
        """For each base, the lowest of these ranks that has it."""
        ranks = sorted((rank for ranks in self.parts for rank in ranks), reverse=True)
        return {slot.base: rank for rank in ranks if (slot := self.slot(rank)) and slot.base}

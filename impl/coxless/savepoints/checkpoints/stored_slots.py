"""Reads the slots of a checkpoint in pieces, so that a read needs no memory for their size."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial

import torch
import xxhash

from coxless.savepoints._internal.pytorch.streamed_save import Streamed
from coxless.savepoints.frozen import write_at
from coxless.savepoints.progress import count
from coxless.savepoints.slots import Reader
from coxless.storage import files
from coxless.storage.files import Checksum, Place
from coxless.storage.objects import Url


class StoredSlot(Reader):
    """A slot in a checkpoint. Its index is read without keeping a descriptor, since there may be thousands."""

    def __init__(self, path: Place, size: int, number: int) -> None:
        self._path, self._size = path, size
        super().__init__(number)

    def read(self, offset: int, length: int) -> memoryview:
        """A copy of these bytes."""
        return memoryview(bytearray().join(self.pieces(offset, length)))

    def pieces(self, offset: int, length: int) -> Iterator[bytes]:
        """Yield `length` bytes of the slot from `offset` on, a few MiB at a time."""
        if offset + length > self._size:
            raise ValueError(f"{self._path.name} points beyond its end")
        return read_range(self._path, offset, offset + length)


def read_range(path: Place, start: int, end: int) -> Iterator[bytes]:
    """Yield the bytes `start:end` of a file in chunks. Raises OSError, also if the file ends before `end`."""
    if isinstance(path, Url):
        yield from path.pieces(start, end)
        return
    with path.open("rb", buffering=0) as file:
        file.seek(start)
        while start < end:
            if not (piece := file.read(min(files.PIECE_BYTES, end - start))):
                raise OSError(f"reading {path} has ended after {start} of {end} bytes")
            yield piece
            start += len(piece)


def pieces(slot: Reader, offset: int, length: int) -> Iterator[memoryview]:
    """These bytes of a slot."""
    if isinstance(slot, StoredSlot):
        return map(memoryview, slot.pieces(offset, length))
    size = files.PIECE_BYTES
    return (slot.read(offset + start, min(size, length - start)) for start in range(0, length, size))


def streamed(slot: Reader, name: str) -> Streamed:
    """Wrap the slot's tensor `name` for `streamed_save`, without reading it. The slot must hold its bytes."""
    stored = slot.index.tensors[name]
    assert stored.offset is not None
    content = partial(pieces, slot, stored.offset, stored.nbytes)
    return Streamed(getattr(torch, stored.dtype), stored.shape, stored.stride, content)


def verified(content: Iterable[bytes], expected: Checksum, path: Place, name: str) -> Iterator[tuple[int, memoryview]]:
    """Yield a file's pieces with their offsets. Then raise OSError if it was short, or ValueError for other bytes."""
    found, size = xxhash.xxh3_64(), 0
    for piece in content:
        found.update(piece)
        count(len(piece))
        yield size, memoryview(piece)
        size += len(piece)
    if size < expected.size:  # it was listed with that size
        raise OSError(f"reading {path} has ended after {size} of {expected.size} bytes")
    if found.hexdigest() != expected.xxh3_64:
        raise ValueError(f"{name} does not match its checksum")


def open_verified(path: Place, expected: Checksum, allocate: Callable[[int], int], progress: Callable[[], None]) -> int:
    """Return a descriptor with the bytes of a file. Raises OSError, or ValueError if its checksum differs."""
    with ExitStack() as stack:
        if isinstance(path, Url):
            descriptor, content = allocate(expected.size), path.pieces(0, expected.size)
        else:
            with path.open("rb", buffering=0) as file:
                descriptor = os.dup(file.fileno())
            content = iter(partial(os.read, descriptor, files.PIECE_BYTES), b"")
        stack.callback(os.close, descriptor)
        for offset, piece in verified(content, expected, path, path.name):
            progress()
            if isinstance(path, Url):
                write_at(descriptor, piece, offset)
        os.lseek(descriptor, 0, os.SEEK_SET)
        stack.pop_all()
    return descriptor

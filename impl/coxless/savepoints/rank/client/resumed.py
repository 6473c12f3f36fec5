"""The savepoint that a rank resumes. The launcher hands out each slot when it is first needed."""

import os
from collections.abc import Callable
from functools import partial
from typing import Any

from coxless.savepoints.calls import Call, Open, Read
from coxless.savepoints.images import Extent, File, MappedImage, Remote
from coxless.savepoints.machine import Saved
from coxless.savepoints.slots import Reader, Readers

_Exchange = Callable[[Call[Any]], tuple[Any, list[int]]]
_PIECE = 64 << 20
"""Bytes of another machine that the launcher holds for a rank at once."""


def resumed(call: _Exchange, saved: Saved) -> Readers:
    """The slots of a savepoint, by the rank that wrote them. Reading one raises OSError if its machine is lost."""

    def open_slot(rank: int) -> Reader:
        answer, descriptors = call(Open(rank))
        files = list(map(File, descriptors))
        extents = [Extent(files[file], offset, length) for file, offset, length in answer.pieces]
        if not extents:
            return Remote(partial(_fill, call, rank), saved.number)
        return MappedImage(extents, saved.number, lambda base: files[-1])

    return Readers(open_slot, saved.ranks)


def _fill(call: _Exchange, rank: int, offset: int, buffer: memoryview) -> None:
    for start in range(0, len(buffer), _PIECE):
        piece = buffer[start : start + _PIECE]
        answer, descriptors = call(Read(rank, offset + start, len(piece)))
        if not descriptors:
            raise OSError(f"the savepoint of rank {rank} cannot be read from its machine: {answer.reason}")
        try:
            os.preadv(descriptors[0], [piece], 0)
        finally:
            os.close(descriptors[0])

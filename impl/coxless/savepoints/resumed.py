"""The savepoint that a rank resumes. The launcher hands out each slot when it is first needed."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from coxless.savepoints.images import Extent, File, Image, Remote
from coxless.savepoints.messages import Message
from coxless.savepoints.slots import Reader

_PIECE = 64 << 20
"""Bytes of another machine that the launcher holds for a rank at once."""


class Resumed(Sequence[Reader]):
    """Its slots, by the rank that has written them. Reading one raises OSError if its machine is lost."""

    def __init__(self, call: Callable[..., tuple[Message, list[int]]], number: int, ranks: int) -> None:
        self._call, self._number, self._ranks = call, number, range(ranks)
        self._opened: dict[int, Reader] = {}

    def __len__(self) -> int:
        return len(self._ranks)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[rank] for rank in self._ranks[index]]
        if (rank := self._ranks[index]) not in self._opened:
            answer, descriptors = self._call("open", rank=rank)
            files = list(map(File, descriptors))
            extents = [Extent(files[file], offset, length) for file, offset, length in answer["extents"]]
            fill = partial(_fill, self._call, rank)
            self._opened[rank] = Image(extents, self._number) if extents else Remote(fill, self._number)
        return self._opened[rank]


def _fill(call: Callable[..., tuple[Message, list[int]]], rank: int, offset: int, buffer: memoryview) -> None:
    for start in range(0, len(buffer), _PIECE):
        piece = buffer[start : start + _PIECE]
        answer, descriptors = call("read", rank=rank, offset=offset + start, length=len(piece))
        if not descriptors:
            raise OSError(f"the savepoint of rank {rank} cannot be read from its machine: {answer['reason']}")
        try:
            os.preadv(descriptors[0], [piece], 0)
        finally:
            os.close(descriptors[0])

"""Metadata that is sent within a gradient bucket: a row of numbers and some flags from each rank."""

import struct
import sys
from collections.abc import Sequence

import torch
from torch import Tensor

from coxless.training.reports import Number

_DOUBLE = 8  # bytes
_LOWEST = 0 if sys.byteorder == "little" else 3
"""Which of the four bytes of an integer holds a number below 256."""


class Attachment:
    """Encodes each rank's metadata in the tail of a gradient bucket, so that the all-reduce also all-gathers it.

    Each byte is sent as one element of the bucket's dtype. The ranks write at different offsets, so each byte is added
    to zeros, and no dtype rounds it. Flags are summed: above 0 means that some rank has set the flag.
    """

    def __init__(self, room: Tensor, *, index: int, size: int, width: int, flags: int) -> None:
        """Allocates CPU buffers to all-gather the ranks' metadata in a gradient bucket. It writes nothing there yet.

        Args:
            room: The tail of the bucket, with as many elements as `length` returns.
            index: This rank's index in the group.
            size: The number of participants.
            width: The number of floats that each rank sends to all others.
            flags: The number of booleans that each rank sends. Each is combined over all ranks by logical OR.
        """
        self._room = room
        self._row = struct.Struct(f"={width}d")
        self._first = index * width * _DOUBLE
        self._rows = size * width * _DOUBLE
        # CPU tensors that share memory with bytearrays, so that no torch call is needed for each field.
        self._written = bytearray(self._rows + flags)
        self._read = bytearray(4 * len(self._written))
        self._sent = torch.frombuffer(self._written, dtype=torch.uint8)
        self._came = torch.frombuffer(self._read, dtype=torch.int32)
        self._counts = memoryview(self._read).cast("i")[self._rows :]

    @staticmethod
    def length(*, size: int, width: int, flags: int) -> int:
        """Returns how many bucket elements hold `width` floats from each of `size` ranks, and `flags` booleans."""
        return size * width * _DOUBLE + flags

    def write(self, row: Sequence[Number], flags: Sequence[bool]) -> None:
        """Writes this rank's metadata into the tail of a gradient bucket, before the bucket's all-reduce.

        The floats in `row` are all-gathered, and each of `flags` is combined over all ranks by logical OR.
        """
        on_device = {place: each for place, each in enumerate(row) if isinstance(each, Tensor)}
        numbers = [0.0 if place in on_device else each for place, each in enumerate(row)] if on_device else row
        self._row.pack_into(self._written, self._first, *numbers)
        self._written[self._rows :] = bytes(flags)
        self._room.copy_(self._sent, non_blocking=True)  # safe: `_sent` is not changed until `read` has synchronized
        for place, each in on_device.items():
            self._room.narrow(0, self._first + place * _DOUBLE, _DOUBLE).copy_(each.view(1).view(torch.uint8))

    def put_flags(self, first: int, flags: Tensor) -> None:
        """Overwrites the flags from index `first` on with booleans from a GPU, without waiting for it."""
        self._room.narrow(0, self._rows + first, flags.numel()).copy_(flags)

    def followed_by(self, flag: Tensor) -> Tensor:
        """Returns a copy of the bucket's tail for `read`, with this boolean from the same GPU as its last flag."""
        return torch.cat([self._room[:-1], flag.view(1)])

    def read(self, tail: Tensor | None = None) -> tuple[list[tuple[float, ...]], list[bool]]:
        """Returns the metadata that the ranks gave to `write`. Call it after the gradient bucket's all-reduce.

        That is each rank's floats, in group order, and for each of the booleans whether it was true on any rank.
        `tail` is a result of `followed_by`, to be read in place of the bucket.
        """
        self._came.copy_(self._room if tail is None else tail)
        rows = list(self._row.iter_unpack(self._read[_LOWEST : 4 * self._rows : 4]))
        return rows, list(map(bool, self._counts))

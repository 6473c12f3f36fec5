"""What the participants say along with their gradients: a row of numbers each, and flags."""

from __future__ import annotations

import struct
import sys
from collections.abc import Sequence

import torch
from torch import Tensor

_DOUBLE = 8  # bytes
_LOWEST = 0 if sys.byteorder == "little" else 3
"""Which of the four bytes of an integer holds a number below 256."""


class Attachment:
    """Writes numbers into the end of a bucket, and reads there what all participants have written.

    Each byte travels as a number of the bucket's type. The participants write to different places, so each byte is
    added to zeros, and no type rounds it. Flags are added up: a sum above 0 says that somebody has the flag.
    """

    def __init__(self, room: Tensor, *, index: int, size: int, width: int, flags: int) -> None:
        """Prepare the exchange.

        Args:
            room: As many numbers as `length` says.
            index: The place of this participant.
            size: The number of participants.
            width: The length of a row.
            flags: The number of flags.
        """
        self._room = room
        self._row = struct.Struct(f"={width}d")
        self._first = index * width * _DOUBLE
        self._rows = size * width * _DOUBLE
        # Tensors on the CPU that share their memory with bytes: filled and read without a call of torch for each part.
        self._written = bytearray(self._rows + flags)
        self._read = bytearray(4 * len(self._written))
        self._sent = torch.frombuffer(self._written, dtype=torch.uint8)
        self._came = torch.frombuffer(self._read, dtype=torch.int32)
        self._counts = memoryview(self._read).cast("i")[self._rows :]

    @staticmethod
    def length(*, size: int, width: int, flags: int) -> int:
        """How many numbers the room needs."""
        return size * width * _DOUBLE + flags

    def write(self, row: Sequence[float], flags: Sequence[bool]) -> None:
        """Writes what this participant says."""
        self._row.pack_into(self._written, self._first, *row)
        self._written[self._rows :] = bytes(flags)
        self._room.copy_(self._sent, non_blocking=True)  # the bytes stay as they are until `read` has waited

    def read(self) -> tuple[list[tuple[float, ...]], list[bool]]:
        """Returns the rows of all participants, and for each flag whether anybody has it."""
        self._came.copy_(self._room)
        rows = list(self._row.iter_unpack(self._read[_LOWEST : 4 * self._rows : 4]))
        return rows, list(map(bool, self._counts))

"""Memory for what a rank receives. The first touch of a page costs more than sending its bytes."""

from __future__ import annotations

import math
import mmap
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

RESERVE_FROM_BYTES = 2 << 20
"""Smaller tensors are not reserved."""


class Reserve:
    """Host memory that a rank touches before it is admitted, while nobody waits for it."""

    def __init__(self, sizes: Iterable[int] = ()) -> None:
        """sizes: the bytes of each tensor that is expected."""
        self._rooms: dict[int, list[Tensor]] = defaultdict(list)
        for size in sizes:
            room = torch.empty(size, dtype=torch.uint8, device="cpu")
            room[:: mmap.PAGESIZE] = 0
            self._rooms[size].append(room)

    def take(self, shape: Sequence[int], dtype: torch.dtype, device: torch.device | str) -> Tensor:
        """As `torch.empty`, from the reserve if it has a room of that size."""
        rooms = self._rooms.get(math.prod(shape) * dtype.itemsize)
        if not rooms or torch.device(device).type != "cpu":
            return torch.empty(tuple(shape), dtype=dtype, device=device)
        return torch.empty(0, dtype=dtype, device="cpu").set_(rooms.pop().untyped_storage(), 0, tuple(shape))

    def keep_only(self, sizes: Iterable[int]) -> None:
        """Free what no tensor of these sizes will take."""
        rooms, self._rooms = self._rooms, defaultdict(list)
        for size in sizes:
            if rooms.get(size):
                self._rooms[size].append(rooms[size].pop())

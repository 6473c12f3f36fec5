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

    def __init__(self, sizes: Iterable[int] = (), gradients: Iterable[int] = ()) -> None:
        """Allocates and touches the memory.

        Args:
            sizes: The bytes of each tensor that is expected.
            gradients: Those of each gradient of the first step. Autograd allocates these itself, so their memory is
                only held until this is dropped. It is likely that autograd then gets the same.
        """
        # First, since glibc gives back only the top of its heap; and larger, since it needs slack to align a tensor.
        self._held = [_touched(size + mmap.PAGESIZE) for size in gradients]
        self._rooms: dict[int, list[Tensor]] = defaultdict(list)
        for size in sizes:
            self._rooms[size].append(_touched(size))

    def take(self, shape: Sequence[int], dtype: torch.dtype, device: torch.device | str) -> Tensor:
        """As `torch.empty`, from the reserve if it has a room of that size."""
        nbytes, on_cpu = math.prod(shape) * dtype.itemsize, torch.device(device).type == "cpu"
        if on_cpu and (rooms := self._rooms.get(nbytes)):
            return torch.empty(0, dtype=dtype, device="cpu").set_(rooms.pop().untyped_storage(), 0, tuple(shape))
        if on_cpu and nbytes >= RESERVE_FROM_BYTES:
            self._held = []  # or it would add to the peak of the memory
        return torch.empty(tuple(shape), dtype=dtype, device=device)

    def keep_only(self, sizes: Iterable[int]) -> None:
        """Free what no tensor of these sizes will take."""
        rooms, self._rooms = self._rooms, defaultdict(list)
        for size in sizes:
            if rooms.get(size):
                self._rooms[size].append(rooms[size].pop())


def _touched(nbytes: int) -> Tensor:
    # Once glibc has freed a block of some size, it takes the next ones from its heap, where they can be reused.
    torch.empty(nbytes, dtype=torch.uint8, device="cpu")
    room = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
    room[:: mmap.PAGESIZE] = 0
    return room

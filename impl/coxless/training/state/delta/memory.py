"""Memory for what a rank receives. The first touch of a page costs more than sending its bytes."""

from __future__ import annotations

import ctypes
import math
import mmap
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

HUGE_PAGE = 2 << 20
"""Bytes. Smaller tensors are neither advised nor reserved."""


def allocate(shape: Sequence[int], dtype: torch.dtype, device: torch.device | str) -> Tensor:
    """As `torch.empty`. A large tensor on the CPU asks Linux for huge pages, which take far fewer page faults."""
    tensor = torch.empty(tuple(shape), dtype=dtype, device=device)
    if sys.platform == "linux" and type(tensor) is Tensor and tensor.is_cpu and tensor.nbytes >= HUGE_PAGE:
        skipped = -tensor.data_ptr() % mmap.PAGESIZE
        length = (tensor.nbytes - skipped) // mmap.PAGESIZE * mmap.PAGESIZE
        # Only a hint: a kernel without them refuses it, and nothing changes.
        _LIBC.madvise(ctypes.c_void_p(tensor.data_ptr() + skipped), ctypes.c_size_t(length), mmap.MADV_HUGEPAGE)
    return tensor


if sys.platform == "linux":
    _LIBC = ctypes.CDLL(None)


class Reserve:
    """Host memory that a rank touches before it is admitted, while nobody waits for it."""

    def __init__(self, sizes: Iterable[int] = ()) -> None:
        """sizes: the bytes of each tensor that is expected."""
        self._rooms: dict[int, list[Tensor]] = defaultdict(list)
        for size in sizes:
            room = allocate((size,), torch.uint8, "cpu")
            room[:: mmap.PAGESIZE] = 0
            self._rooms[size].append(room)

    def take(self, shape: Sequence[int], dtype: torch.dtype, device: torch.device | str) -> Tensor:
        """As `allocate`, from the reserve if it has a room of that size."""
        rooms = self._rooms.get(math.prod(shape) * dtype.itemsize)
        if not rooms or torch.device(device).type != "cpu":
            return allocate(shape, dtype, device)
        return torch.empty(0, dtype=dtype, device="cpu").set_(rooms.pop().untyped_storage(), 0, tuple(shape))

    def keep_only(self, sizes: Iterable[int]) -> None:
        """Free what no tensor of these sizes will take."""
        rooms, self._rooms = self._rooms, defaultdict(list)
        for size in sizes:
            if rooms.get(size):
                self._rooms[size].append(rooms[size].pop())

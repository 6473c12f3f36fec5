"""Preallocates memory for a state transfer, since a page fault costs more than sending the page's bytes."""

import math
import mmap
from collections import defaultdict
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

RESERVE_FROM_BYTES = 2 << 20
"""Smaller tensors are not reserved."""


class Reserve:
    """Host memory that a restarted rank allocates and touches before it joins, while no peer waits for it."""

    def __init__(self, sizes: Iterable[int] = (), gradients: Iterable[int] = ()) -> None:
        """Allocates host memory for a coming state transfer, and touches each page to take its page fault now.

        Args:
            sizes: The size in bytes of each tensor that this rank expects to receive.
            gradients: The size in bytes of each gradient of the first step. Autograd allocates these itself, so their
                memory is only held until this object is dropped. Autograd is then likely to reuse it.
        """
        # The gradients' blocks come first, since glibc gives back only the top of its heap. They are a page larger,
        # since glibc needs slack to align a tensor.
        self._held = [_touched(size + mmap.PAGESIZE) for size in gradients]
        self._rooms: dict[int, list[Tensor]] = defaultdict(list)
        for size in sizes:
            self._rooms[size].append(_touched(size))

    def take(self, shape: Sequence[int], dtype: torch.dtype, device: torch.device | str) -> Tensor:
        """Return an uninitialized tensor like `torch.empty`. On the CPU, use up a preallocated block of its exact size.

        Without such a block the tensor is newly allocated. For a CPU tensor of `RESERVE_FROM_BYTES` or more, the memory
        that the constructor has set aside for gradients is then freed first, to keep the peak down.
        """
        nbytes, on_cpu = math.prod(shape) * dtype.itemsize, torch.device(device).type == "cpu"
        if on_cpu and (rooms := self._rooms.get(nbytes)):
            return torch.empty(0, dtype=dtype, device="cpu").set_(rooms.pop().untyped_storage(), 0, tuple(shape))
        if on_cpu and nbytes >= RESERVE_FROM_BYTES:
            self._held = []  # free it, or it would raise the peak memory
        return torch.empty(tuple(shape), dtype=dtype, device=device)

    def keep_only(self, sizes: Iterable[int]) -> None:
        """Free the blocks that were preallocated for received tensors, except one for each of these sizes in bytes."""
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

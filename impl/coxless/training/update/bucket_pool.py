"""Keeps the memory of gradient buckets across process groups, since its page faults cost more than a step."""

import mmap
from collections.abc import Iterable

import torch
from torch import Tensor

from coxless._internal.pytorch.private import use_count
from coxless.training.group.bucket import bucket_dtype, buckets

SMALLEST = 1 << 20
"""Buckets of fewer bytes are left to torch's allocator, as are those on a GPU."""
HEADROOM = 1 << 20
"""Spare bytes at the end of each allocation, since the last bucket grows with the number of ranks."""


class BucketPool:
    """A pool of CPU memory for gradient buckets, reused by successive process groups.

    An abandoned collective may still write into its bucket, and a script may keep a gradient that views one. So memory
    is reused only when no tensor refers to it any more.
    """

    def __init__(self) -> None:
        self._idle: list[torch.UntypedStorage] = []
        self._lent: list[torch.UntypedStorage] = []

    def reserve(self, parameters: Iterable[Tensor], bucket_bytes: int, dtype: torch.dtype | None) -> None:
        """Allocate and touch the CPU memory for the parameters' gradient buckets, so that no step pays the page faults.

        `bucket_bytes` is the size of a bucket. `dtype` is that in which gradients are sent, or None for their own.
        """
        self.recall()
        trained = [parameter for parameter in parameters if parameter.requires_grad][::-1]
        rooms = [
            self.lend(sum(map(torch.numel, part)), bucket_dtype(part[0], dtype), part[0].device)
            for part in buckets(trained, bucket_bytes)
            if part[0].is_cpu
        ]
        for room in rooms:
            room[:: mmap.PAGESIZE // room.itemsize] = 0
        self.trim()
        self.recall()

    def lend(self, length: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return an uninitialized flat tensor of `length` elements for a bucket, reusing idle memory if some fits."""
        size = length * dtype.itemsize
        if device.type != "cpu" or size < SMALLEST:
            return torch.empty(length, dtype=dtype, device=device)
        fitting = (at for at, each in enumerate(self._idle) if 0 <= each.nbytes() - size <= 2 * HEADROOM)
        place = next((at for at in fitting if _is_unused(self._idle[at])), None)
        if place is None:
            self._lent.append(_allocate(size + HEADROOM))
        else:
            self._lent.append(self._idle.pop(place))
        return torch.empty(0, dtype=dtype, device=device).set_(self._lent[-1], 0, (length,))

    def recall(self) -> None:
        """Mark all memory that `lend` has handed out as idle: `lend` may reuse it once no tensor refers to it."""
        self._idle, self._lent = [*self._lent, *self._idle], []

    def trim(self) -> None:
        """Drop the pool's references to its idle memory, which is freed once no tensor refers to it.

        What `lend` has handed out since the last `recall` stays in the pool.
        """
        self._idle = []


def _allocate(size: int) -> torch.UntypedStorage:
    return torch.empty(size, dtype=torch.uint8, device="cpu").untyped_storage()


def _is_unused(storage: torch.UntypedStorage) -> bool:
    return use_count(storage) == 1 and not storage.is_shared()

"""The memory of the gradient buckets, which outlives a process group: its first touch costs more than a step."""

from __future__ import annotations

import mmap
from collections.abc import Iterable

import torch
from torch import Tensor

from coxless._internal.pytorch.private import use_count
from coxless.training.group.bucket import buckets, room_dtype

SMALLEST = 1 << 20
"""Bytes. A smaller room is left to the allocator, as is one on a device."""
HEADROOM = 1 << 20
"""Bytes at the end of each room, untouched: the last bucket grows with the number of participants."""


class BucketPool:
    """Lends memory to the buckets of one process group after another.

    A collective that was given up may still write into its bucket, and a script may keep a gradient that lies in one.
    Both hold a tensor of that memory. So a room is lent again only if no such tensor is left.
    """

    def __init__(self) -> None:
        self._idle: list[torch.UntypedStorage] = []
        self._lent: list[torch.UntypedStorage] = []

    def reserve(self, parameters: Iterable[Tensor], bucket_bytes: int, dtype: torch.dtype | None) -> None:
        """Touch the memory for the buckets of these parameters now, while nobody waits. dtype: as for `Bucket`."""
        self.recall()
        trained = [parameter for parameter in parameters if parameter.requires_grad][::-1]
        rooms = [
            self.lend(sum(map(torch.numel, part)), room_dtype(part[0], dtype), part[0].device)
            for part in buckets(trained, bucket_bytes)
            if part[0].is_cpu
        ]
        for room in rooms:
            room[:: mmap.PAGESIZE // room.itemsize] = 0
        self.trim()
        self.recall()

    def lend(self, length: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """A flat tensor with any content, which nobody else reads or writes."""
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
        """The buckets are given up: what was lent may be lent again, once it is unused."""
        self._idle, self._lent = [*self._lent, *self._idle], []

    def trim(self) -> None:
        """Let go of all that is not lent."""
        self._idle = []


def _allocate(size: int) -> torch.UntypedStorage:
    return torch.empty(size, dtype=torch.uint8, device="cpu").untyped_storage()


def _is_unused(storage: torch.UntypedStorage) -> bool:
    return use_count(storage) == 1 and not storage.is_shared()

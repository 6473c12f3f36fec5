"""Chooses the frozen weights that a rank keeps in its base, and writes that. See `slots.Base`.

`requires_grad` only says which tensors are worth the attempt. Each savepoint takes a checksum of all their bits.
"""

import os
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.bits import memory_of
from coxless.savepoints.slots import BASE, Stored

_SMALLEST_TENSOR, SMALLEST_BASE = 16 << 10, 32 << 20
"""Bytes."""
_SMALLEST_SHARE = 0.25
"""Of the weights. For less, a checkpoint should not depend on another file."""


class Frozen:
    """The frozen weights of one training, by their names in a savepoint."""

    def __init__(self, changing: Iterable[str] = ()) -> None:
        self.changing = set(changing)
        """Those that have changed, as an EMA does, or were unfrozen. They stay out: each change costs a new base."""
        self._digests: Mapping[str, str] = {}

    def candidates(self, weights: Mapping[str, Tensor]) -> set[str]:
        """Those that belong into a base, as far as is known."""
        sizes = {name: local(weights[name]).nbytes for name in without_gradient(weights) - self.changing}
        size = sum(sizes.values())
        if size < SMALLEST_BASE or size < _SMALLEST_SHARE * sum(local(each).nbytes for each in weights.values()):
            return set()
        return set(sizes)

    def unchanged(self, weights: Mapping[str, Tensor], digests: Mapping[str, str]) -> dict[str, str]:
        """Compare the checksums of the `candidates` with the last ones, and return those that remain."""
        self.changing.update(name for name, before in self._digests.items() if digests.get(name) != before)
        self._digests = {name: digests[name] for name in self.candidates(weights)}
        return dict(self._digests)


def without_gradient(weights: Mapping[str, Tensor]) -> set[str]:
    """The names of the large ones that no backward pass reaches."""
    return {name for name, each in weights.items() if not each.requires_grad and local(each).nbytes >= _SMALLEST_TENSOR}


def write_base(descriptor: int, tensors: Iterable[tuple[Stored, Tensor]]) -> None:
    """Fill a new base. Raises OSError. Its pages are written once, so a mapping's faults would not pay."""
    for stored, tensor in tensors:
        assert stored.offset is not None
        own = local(tensor).detach()
        if not own.is_cpu or type(own) is not Tensor or [*own.stride()] != stored.stride:
            own = torch.empty_strided(stored.shape, stored.stride, dtype=own.dtype, device="cpu").copy_(own)
        data = memoryview(memory_of(own.as_strided((own.numel(),), (1,))))
        write_at(descriptor, data, stored.offset - BASE)


def write_at(descriptor: int, data: memoryview, offset: int) -> None:
    """Write all these bytes, which one system call may not."""
    while data:
        written = os.pwrite(descriptor, data, offset)
        data, offset = data[written:], offset + written

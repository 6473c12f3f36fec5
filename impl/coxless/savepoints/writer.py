"""Copies a rank's tensors into one of its slots."""

import mmap
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.digests import weights_digest
from coxless.savepoints import slots, trees
from coxless.savepoints.health.records import Replica
from coxless.savepoints.messages import PRIVATE
from coxless.savepoints.slots import Index, Stored

WORTH_SHARING = 16 << 10
"""Bytes. A smaller tensor is copied by each rank, and has no checksum of its own."""
_PIECE = 32 << 20


class Replicated(NamedTuple):
    """Parameters that have to be equal on some ranks."""

    ranks: Sequence[int]
    parameters: Sequence[Tensor]


class Layout:
    """Where the tensors of a savepoint go."""

    def __init__(
        self,
        tree: trees.Flattened,
        weights: dict[str, str],
        rank: int,
        owners: Mapping[str, int],
        models: Sequence[Replicated] = (),
    ) -> None:
        """owners: by name, the rank that copies a tensor which several have."""
        self._tensors, self._rank = tree.tensors, rank
        self._stored: dict[str, Stored] = {}
        self._shared = {name for name in tree.tensors if owners.get(name, PRIVATE) != PRIVATE}
        self._models = [(ranks, list(filter(None, map(tree.name_of, parameters)))) for ranks, parameters in models]
        self._digests: dict[str, str] = {}
        self._end = slots.DATA
        for name, tensor in tree.tensors.items():
            owner = owners[name] if name in self._shared else rank
            self._stored[name] = stored = trees.described(name, tensor, owner, self._end if owner == rank else None)
            if owner == rank:
                self._end += -(-stored.nbytes // slots.ALIGNMENT) * slots.ALIGNMENT
        self._index = Index(tree.text, self._stored, weights).encoded()
        self.size = self._end + len(self._index)
        """The bytes that the slot needs."""

    def write(self, slot: "Mapped", number: int, known: Mapping[str, str]) -> dict[str, tuple[int, str]]:
        """Fill the slot, and return owner and checksum of each shared tensor. known: checksums that were just taken."""
        slots.void(slot.memory)
        digests = self._digests = dict(known)
        hashed = self._shared | {name for _, names in self._models for name in names if self._is_large(name)}
        for name, tensor in self._tensors.items():
            stored = self._stored[name]
            room = slots.view(slot.bytes, stored) if stored.owner == self._rank else None
            if name in hashed and name not in known:
                digests[name] = trees.digest(tensor, stored, copy_to=room)
            elif room is not None:
                room.copy_(local(tensor).detach())
        slots.seal(slot.memory, number, self._end, self._index)
        return {name: (each.owner, digests[name]) for name, each in self._stored.items() if name in self._shared}

    def replicas(self) -> Iterator[Replica]:
        """After `write`: a digest of all bits of each model. It does not depend on which tensors are shared."""
        for number, (ranks, names) in enumerate(self._models):
            nth = sum(others == ranks for others, _ in self._models[:number])
            tensors = {name: local(self._tensors[name]) for name in names}
            small = weights_digest([each for name, each in tensors.items() if not self._is_large(name)])
            digest = _hashed([small, *(self._digests[name] for name in names if self._is_large(name))]) if names else ""
            devices = " ".join(sorted({each.device.type for each in tensors.values()}))
            yield Replica(self._rank, _hashed([nth, *ranks]), digest, devices, tuple(ranks) * (self._rank == ranks[0]))

    def _is_large(self, name: str) -> bool:
        return self._stored[name].nbytes >= WORTH_SHARING


def _hashed(values: list[object]) -> str:
    return xxhash.xxh3_64_hexdigest(repr(values).encode())


class Mapped:
    """A slot in the address space of its rank."""

    def __init__(self, descriptor: int, *, pin: bool) -> None:
        """It closes the descriptor. pin: the copies come from a CUDA device, and the slot lies in memory."""
        try:
            self.memory = mmap.mmap(descriptor, 0)
        finally:
            os.close(descriptor)
        with torch.inference_mode(False):
            self.bytes: Tensor = torch.frombuffer(self.memory, dtype=torch.uint8)
        self._wants_pin, self._pinned = pin, False

    def suits(self, size: int) -> bool:
        """Whether it has room for so many bytes, and wastes little."""
        return size <= len(self.memory) <= size * 1.2 + (4 << 20)

    def touch(self, size: int) -> None:
        """Fault so many bytes in, which takes ten times as long as a copy. It frees the GIL, for any thread."""
        pages = np.frombuffer(self.memory, dtype=np.uint8)[:size]
        for start in range(0, len(pages), _PIECE):
            np.maximum.reduce(pages[start : start + _PIECE : mmap.PAGESIZE])

    def pin(self) -> None:
        """Page-lock it for the device, if it can be. Copies work without, only slower."""
        if self._wants_pin:
            self._wants_pin = False
            self._pinned = not int(torch.cuda.cudart().cudaHostRegister(self.bytes.data_ptr(), len(self.memory), 0))
            if not self._pinned:
                with suppress(RuntimeError):  # else the script's next kernel would report that error
                    torch.zeros(1, device="cuda")

    def unpin(self) -> None:
        """Call it before the slot is dropped."""
        if self._pinned:
            torch.cuda.cudart().cudaHostUnregister(self.bytes.data_ptr())

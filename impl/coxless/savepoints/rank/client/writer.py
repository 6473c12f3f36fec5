"""Copies a rank's tensors into one of its slots."""

import mmap
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch
import xxhash
from torch import Tensor

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.digests import separate_digests, weights_digest
from coxless.savepoints import slots, trees
from coxless.savepoints.messages import PRIVATE
from coxless.savepoints.rank.client import devices
from coxless.savepoints.slots import Base, Index, IndexEncoder, Stored
from coxless.savepoints.vitals import Replica

if TYPE_CHECKING:
    from coxless._internal.page_lock import PageLock

WORTH_SHARING = 16 << 10
"""Bytes. A smaller tensor is copied by each rank, and has no checksum of its own."""
_PIECE = 32 << 20


class Replicated(NamedTuple):
    """Parameters that have to be equal on some ranks."""

    ranks: Sequence[int]
    parameters: Sequence[Tensor]


class Kept(NamedTuple):
    """Tensors of an earlier savepoint that a new one holds too, with the same names, owners and offsets."""

    stored: Mapping[str, Stored]
    tensors: Mapping[str, Tensor]
    """Views of those whose bytes this rank has."""
    base: Base | None

    @property
    def end(self) -> int:
        """The offset from which the slot is free."""
        own = (each for each in self.stored.values() if not each.in_base)
        return max([slots.DATA, *(each.offset + slots.aligned(each.nbytes) for each in own if each.offset is not None)])


class Layout:
    """Where the tensors of a savepoint go."""

    def __init__(
        self,
        tree: trees.Flattened,
        weights: dict[str, str],
        rank: int,
        owners: Mapping[str, int],
        models: Sequence[Replicated] = (),
        frozen: Mapping[str, str] = {},
        encoder: IndexEncoder | None = None,
        kept: Kept | None = None,
    ) -> None:
        """owners: by name, the rank that copies a tensor which several have. frozen: checksums of those for bases."""
        kept = kept or Kept({}, {}, None)
        self._tensors, self._rank = {**kept.tensors, **tree.tensors}, rank
        self._stored = dict(kept.stored)
        self._shared = {name for name in tree.tensors if owners.get(name, PRIVATE) != PRIVATE}
        self._models = [(ranks, list(filter(None, map(tree.name_of, parameters)))) for ranks, parameters in models]
        self._digests: dict[str, str] = {}
        ends = [kept.end, slots.BASE]
        for name, tensor in tree.tensors.items():
            owner, area = owners[name] if name in self._shared else rank, name in frozen
            self._stored[name] = stored = trees.described(name, tensor, owner, ends[area] if owner == rank else None)
            if owner == rank:
                ends[area] += slots.aligned(stored.nbytes)
        self._end = ends[0]
        self.in_base = [(each, self._tensors[name]) for name, each in self._stored.items() if each.in_base]
        self.base = kept.base
        if self.in_base and self.base is None:
            key = xxhash.xxh3_128_hexdigest(repr([(each.name, frozen[each.name]) for each, _ in self.in_base]).encode())
            self.base = Base(key, ends[1] - slots.BASE)
        self._index = (encoder or IndexEncoder()).encode(Index(tree.text, self._stored, weights))
        self.size = self._end + len(self._index)
        """The bytes that the slot needs."""

    def write(self, slot: Mapped, number: int, known: Mapping[str, str]) -> dict[str, tuple[int, str]]:
        """Fill the slot, and return owner and checksum of each shared tensor. known: checksums that were just taken."""
        slots.void(slot.memory)
        digests = self._digests = dict(known)
        hashed = self._shared | {name for _, names in self._models for name in names if self._is_large(name)}
        own = [each for each in self._stored.values() if each.owner == self._rank and not each.in_base]
        with torch.no_grad():
            for stored, room in zip(own, slot.rooms(own), strict=True):
                tensor = self._tensors[name := stored.name]
                if name in hashed and name not in known and stored.device == "cpu":
                    digests[name] = trees.digest(tensor, stored, copy_to=room)
                else:
                    slot.copy(room, local(tensor))
        digests |= checksums({name: self._tensors[name] for name in hashed - digests.keys()})
        devices.synchronize(map(torch.device, {each.device for each in self._stored.values()} - {"cpu"}))
        slots.seal(slot.memory, number, self._end, self._index, self.base)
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


def checksums(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return a checksum of the bits and the layout of each tensor. Those of one device are taken together."""
    stored = [trees.described(name, each, PRIVATE, None) for name, each in tensors.items()]
    found = {each.name: trees.digest(tensors[each.name], each) for each in stored if each.device == "cpu"}
    for device in {each.device for each in stored} - {"cpu"}:
        batch = [each for each in stored if each.device == device]
        for each, bits in zip(batch, separate_digests([local(tensors[each.name]) for each in batch]), strict=True):
            found[each.name] = f"{bits:x} {each.dtype} {each.shape} {each.stride}"
    return found


def _hashed(values: list[object]) -> str:
    return xxhash.xxh3_64_hexdigest(repr(values).encode())


class Mapped:
    """A slot in the address space of its rank."""

    def __init__(self, descriptor: int, *, pin: bool) -> None:
        """It closes the descriptor. pin: the slot lies in memory, so it can be page-locked."""
        try:
            self.memory = mmap.mmap(descriptor, 0)
        finally:
            os.close(descriptor)
        with torch.inference_mode(False):
            self.bytes: Tensor = torch.frombuffer(self.memory, dtype=torch.uint8)
        self._may_pin, self._is_touched, self._preparing = pin, False, threading.Lock()
        self._page_lock: PageLock | None = None
        self._typed: dict[str, Tensor] = {}
        self._rooms: list[tuple[Stored, Tensor]] = []

    def suits(self, size: int) -> bool:
        """Whether it has room for so many bytes, and wastes little."""
        return size <= len(self.memory) <= size * 1.2 + (4 << 20)

    def prepare(self, size: int, device: torch.device | None) -> None:
        """Fault so many bytes in, and page-lock the slot for a device, unless that is done.

        It takes ten times as long as a copy, and frees the GIL. A second thread waits for the first.
        """
        with self._preparing:
            if not self._is_touched:
                self._is_touched, pages = True, np.frombuffer(self.memory, dtype=np.uint8)[:size]
                for start in range(0, len(pages), _PIECE):
                    np.maximum.reduce(pages[start : start + _PIECE : mmap.PAGESIZE])
            if self._may_pin and device is not None and self._page_lock is None:
                self._page_lock = devices.lock(self.bytes, device)

    def rooms(self, tensors: list[Stored]) -> list[Tensor]:
        """Return a view into the slot for each tensor. The views of the last call are used again."""
        with torch.inference_mode(False):
            last = self._rooms
            self._rooms = [
                last[at] if at < len(last) and last[at][0] == each else (each, self._room(each))
                for at, each in enumerate(tensors)
            ]
        return [room for _, room in self._rooms]

    def _room(self, stored: Stored) -> Tensor:
        if stored.dtype not in self._typed:
            dtype = getattr(torch, stored.dtype)
            count = len(self.memory) // dtype.itemsize
            self._typed[stored.dtype] = torch.frombuffer(self.memory, dtype=dtype, count=count)
        return slots.view(self._typed[stored.dtype], stored)

    def copy(self, room: Tensor, source: Tensor) -> None:
        """Copy into one of the `rooms`. From a device, that is complete only after `devices.synchronize`."""
        if source.is_cpu or self._page_lock is None:
            room.copy_(source)
        else:
            self._page_lock.copy(room, source)

    def unpin(self) -> None:
        """Call it before the slot is dropped."""
        if self._page_lock is not None:
            self._page_lock.release()

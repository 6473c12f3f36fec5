"""The values that large tensors had at the last savepoint.

A savepoint only refers to them. They are copied just before a write that is announced, such as the optimizer's step,
and the next savepoint drops the copies. So no second model lives through the forward pass.

Other writes are noticed afterwards: by torch's version counters, by a few elements of each parameter, and now and then
by a checksum. Such a tensor is copied at each savepoint from then on. A fault right after the first write finds the
savepoint torn.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor

from coxless.training.elastic.buffers import local, version_of
from coxless.training.group.agreement import bytes_of

_SAMPLED = 8
"""Elements. They show a write through `.data` that changes most of a tensor, as an average or a swap does."""


class Watched:
    """A tensor with the memory that it has now. Savepoints share this for as long as that stays."""

    __slots__ = ("_sample", "address", "memory", "room", "tensor")

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        self.memory = local(tensor).detach()
        """It keeps the old values if the script assigns to `.data`."""
        self.address = self.memory.data_ptr()
        self.room: Tensor | None = None
        """For its copy, if that memory is used again."""
        self._sample: Tensor | None = None

    def sample(self) -> Tensor:
        """A view of a few elements from the middle of its memory."""
        if self._sample is None:
            memory = self.memory
            span = 1 + sum((size - 1) * stride for size, stride in zip(memory.shape, memory.stride(), strict=True))
            length = min(span, _SAMPLED)
            self._sample = memory.as_strided((length,), (1,), memory.storage_offset() + (span - length) // 2)
        return self._sample


def watch(tensors: Iterable[Tensor], before: Mapping[int, Watched]) -> dict[int, Watched]:
    """The tensors by their ids. What was known of them before is used again."""
    return {
        id(each): known
        if (known := before.get(id(each))) and known.address == local(each).data_ptr()
        else Watched(each)
        for each in tensors
    }


class Undo:
    """Some tensors, by their ids, as they were when this was made."""

    def __init__(self, watched: dict[int, Watched], suspects: Iterable[int], *, probe: bool) -> None:
        """Note the tensors.

        Args:
            watched: All of them.
            suspects: Those that the script may write through `.data`.
            probe: Take checksums of the suspects.
        """
        self.watched = watched
        self._versions = {key: version_of(each.tensor) for key, each in watched.items()}
        """Of those for which no write is announced."""
        self._copies: dict[int, Tensor] = {}
        self._written: set[int] = set()
        self._torn: set[int] = set()
        groups = defaultdict(list)
        for key in suspects:
            if type(memory := watched[key].memory) is Tensor and memory.numel():
                groups[memory.device, memory.dtype, watched[key].sample().shape].append(key)
        self._samples = [(keys, self._sampled(keys)) for keys in groups.values()]
        self._sums = {key: _checksum(watched[key].memory) for keys in groups.values() for key in keys if probe}

    def copy(self, keys: Iterable[int], *, to_host: bool = False, reuse: bool = False) -> None:
        """Copy these tensors now, unless they are copied already. They are still watched.

        Args:
            keys: Their ids. Unknown ones are left out.
            to_host: Spare the accelerator's memory.
            reuse: Keep the memory of the copies for the next savepoint.
        """
        sources, rooms = [], []
        with torch.inference_mode(False):
            for key in keys:
                if key in self._copies or (each := self.watched.get(key)) is None:
                    continue
                room = each.room
                if room is None:
                    room = torch.empty_like(each.memory, device="cpu" if to_host else None)
                    each.room = room if reuse else None
                self._copies[key] = room
                sources.append(each.memory)
                rooms.append(room)
            if rooms:
                torch._foreach_copy_(rooms, sources)

    def announce(self, keys: Iterable[int], *, to_host: bool = False, reuse: bool = False) -> None:
        """These tensors are about to be written: `copy` them, and watch them no longer."""
        if new := [key for key in keys if key in self._versions]:
            self._look(set(new))
            self.copy(new, to_host=to_host, reuse=reuse)
            for key in new:
                del self._versions[key]

    def written(self) -> set[int]:
        """The tensors that were written without an announcement, or before it."""
        self._look(set(self._versions))
        return self._written

    def torn(self) -> set[int]:
        """Those of them whose old values are gone."""
        self.written()
        return self._torn

    def value(self, tensor: Tensor) -> Tensor:
        """The old value of a tensor that is not torn. Of a DTensor, that of its local shard."""
        return self._copies.get(id(tensor), self.watched[id(tensor)].memory)

    def _look(self, keys: set[int]) -> None:
        found = {key for key in keys if version_of(self.watched[key].tensor) != self._versions[key]}
        for group, then in self._samples:
            if not keys.isdisjoint(group):
                differ = (self._sampled(group) != then).any(dim=1).tolist()
                found.update(key for key, differs in zip(group, differ, strict=True) if differs and key in keys)
        for key in keys.intersection(self._sums):
            if _checksum(self.watched[key].memory) != self._sums[key]:
                found.add(key)
        self._written |= found
        self._torn |= found.difference(self._copies)

    def _sampled(self, keys: list[int]) -> Tensor:
        return torch.cat([self.watched[key].sample() for key in keys]).view(torch.uint8).view(len(keys), -1)


def _checksum(memory: Tensor) -> Tensor:
    flat = bytes_of(memory)
    aligned = flat.numel() % 4 == 0 and flat.storage_offset() % 4 == 0
    return flat.view(torch.int32).sum(dtype=torch.int32) if aligned else flat.sum(dtype=torch.uint8)

"""Copies the training state to host memory for a checkpoint."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from coxless._internal.page_lock import can_lock_for
from coxless._internal.trees.packing import pack, unpack
from coxless._internal.trees.pieces import identity
from coxless.training.restart.staging import Overlap, Staging, size_for

_OFTEN_WRITTEN = ("buffers", "registered", "values")
"""The parts of a state that are meant for a loop body to change. Their copies never overlap it."""


@dataclass
class Memory:
    """The host memory of one copy. The next copy reuses it, since page faults take several times as long as a copy."""

    tensors: list[Tensor] = field(default_factory=list)
    staging: Staging | None = None
    """For the tensors of a GPU."""

    @property
    def size(self) -> int:
        """In bytes."""
        return sum(each.nbytes for each in self.tensors) + (0 if self.staging is None else self.staging.size)

    def prepare(self, state: Mapping[str, Any]) -> None:
        """Begin to page-lock memory for the part of `state` that is on a GPU, if there is one."""
        if staged := _staged(_distinct(pack(state)[1])):
            self._staging_for(list(staged.values())).lock_in_background()

    def _staging_for(self, tensors: list[Tensor]) -> Staging:
        size = size_for(tensors)
        if self.staging is None or self.staging.size < size:
            self.staging = None  # before more is allocated
            self.staging = Staging(size + size // 64, tensors[0].device)  # kept values may grow a little in each step
        return self.staging

    def copy(self, state: Mapping[str, Any], *, overlaps: bool = False) -> tuple[Mapping[str, Any], Overlap | None]:
        """Return a copy of `state` in this memory, made of plain types. Tied tensors stay tied.

        With `overlaps`, copies from a GPU may still be running. The result then has an `Overlap`, and the copy may be
        used only after its `wait` and `check`.
        """
        shape, tensors = pack(state)
        keys = list(map(identity, tensors))
        sources: dict[object, Tensor] = dict(zip(keys, tensors, strict=True))
        staged, overlap = _staged(sources), None
        with torch.inference_mode(False):
            copies = self._copy_blocking({key: each for key, each in sources.items() if key not in staged})
            if staged:
                ordered = _distinct(pack([state.get(part) for part in _OFTEN_WRITTEN])[1]) if overlaps else staged
                on_gpu = list(staged.values())
                rooms, overlap = self._staging_for(on_gpu).copy(on_gpu, [key not in ordered for key in staged])
                copies.update(zip(staged, rooms, strict=True))
        return unpack(shape, [copies[key] for key in keys]), overlap

    def _copy_blocking(self, sources: Mapping[object, Tensor]) -> dict[object, Tensor]:
        rooms: dict[object, list[Tensor]] = defaultdict(list)
        while self.tensors:
            rooms[self.tensors[-1].dtype, self.tensors[-1].shape].append(self.tensors.pop())
        copies = {key: fit.pop() for key, each in sources.items() if (fit := rooms[each.dtype, each.shape])}
        rooms.clear()  # before more is allocated
        for key, each in sources.items():
            if key not in copies:
                copies[key] = torch.empty(each.shape, dtype=each.dtype, device="cpu")
            copies[key].copy_(each)
        self.tensors = list(copies.values())
        return copies


def _staged(sources: Mapping[object, Tensor]) -> dict[object, Tensor]:
    """The tensors that go into page-locked memory: those of the first GPU that has any."""
    plain = {key: each for key, each in sources.items() if each.numel()}
    device = next((each.device for each in plain.values() if not each.is_cpu and can_lock_for(each.device)), None)
    return {key: each for key, each in plain.items() if each.device == device}


def _distinct(tensors: Iterable[Tensor]) -> dict[object, Tensor]:
    return {identity(each): each for each in tensors}

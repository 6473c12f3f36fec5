"""Lists, snapshots and restores a model's buffers, such as running means and counters.

As in torch's DistributedDataParallel, all ranks take the buffers of one rank, bit for bit. Averaging them would alter
complex numbers and infinities, and let constants drift by rounding in each step.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import compress
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from coxless._internal.pytorch.private import buffers_of, non_persistent_buffers_of
from coxless._internal.state.buffers import put_buffer
from coxless._internal.trees.mapping import copy_of
from coxless._internal.trees.pieces import same_bits
from coxless.training.state.contents import Contents
from coxless.training.state.copies import Copies


def unique_buffer_slots(model: nn.Module) -> Iterator[tuple[str, nn.Module, str]]:
    """Yields each buffer once, as (full name, module, name in that module). Buffers that are None are skipped."""
    seen: set[int] = set()
    for prefix, module in model.named_modules():
        for name, buffer in buffers_of(module).items():
            if buffer is not None and id(buffer) not in seen:
                seen.add(id(buffer))
                yield f"{prefix}.{name}" if prefix else name, module, name


def all_buffer_slots(model: nn.Module) -> list[tuple[str, nn.Module, str]]:
    """Lists (full name, module, name in that module) for each buffer, even if it is None or repeats a shared tensor."""
    return [
        (f"{prefix}.{name}" if prefix else name, module, name)
        for prefix, module in model.named_modules()
        for name in buffers_of(module)
    ]


def not_persistent(model: nn.Module) -> dict[str, Tensor]:
    """Returns the non-persistent buffers, which `state_dict` leaves out, by name."""
    return {
        name: buffers_of(module)[own]
        for name, module, own in unique_buffer_slots(model)
        if own in non_persistent_buffers_of(module)
    }


def put_buffers(model: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Sets the model's buffers to `values`, by name. A name that the model lacks is ignored."""
    for name, module, own in all_buffer_slots(model) if values else ():
        if name in values:
            put_buffer(model, module, own, values[name])


LARGE = 1 << 20
"""A buffer of more bytes is copied and compared by itself, which avoids a second copy."""
_LOOK = attrgetter("dtype", "shape", "device")


class Snapshot:
    """A copy of a model's buffers, made at construction and at each `take`."""

    def __init__(self, contents: Contents, names: Collection[str] | None = None) -> None:
        """Copies the buffers of the model `contents.model` now: all of them, or those in `names`."""
        self._contents, self.names = contents, names
        self._looks: Mapping[str, object] | None = None
        self.take()

    def take(self) -> None:
        """Replaces the snapshot by the buffers' present values."""
        held = self._held()
        if not held and self._looks == {}:
            return
        looks = dict(zip(held, map(_LOOK, held.values()), strict=True))
        if looks != self._looks:
            self._make_room(held, looks)
        self._then.fill([held[name] for name in self._small])
        # Large buffers are copied one by one. A table that many layers share is copied once.
        large = {id(held[name]): held[name] for name in self._large}
        copies = {key: copy_of(buffer) for key, buffer in large.items()}
        self._copies = {name: copies[id(held[name])] for name in self._large}

    def _held(self) -> dict[str, Tensor]:
        held = self._contents.buffers()
        return held if self.names is None else {name: held[name] for name in self.names if name in held}

    def _make_room(self, held: Mapping[str, Tensor], looks: Mapping[str, object]) -> None:
        self._looks = looks
        device = next((buffer.device for buffer in held.values()), torch.device("cpu"))
        self._small = [name for name, each in held.items() if each.nbytes <= LARGE and each.device == device]
        self._large = [name for name in held if name not in set(self._small)]
        small = [held[name] for name in self._small]
        self._then, self._now = Copies(small, device), Copies(small, device)
        self._spans: tuple[list[str], Tensor] | None = None

    def changed(self) -> set[str]:
        """Returns the names of the model's buffers that differ from the snapshot.

        Returns all names if a buffer was added or removed, or has another dtype, shape or device.
        """
        held = self._held()
        if dict(zip(held, map(_LOOK, held.values()), strict=True)) != self._looks:
            return set(held)
        self._now.fill([held[name] for name in self._small])
        changed = set(compress(self._small, self._now.differs_from(self._then)))
        return changed.union(name for name in self._large if not same_bits(held[name], self._copies[name]))

    def changed_on_device(self, names: list[str]) -> Tensor | None:
        """Returns for each of `names` whether that buffer differs from the snapshot, without waiting for the GPU.

        Returns None unless all buffers are small, on one GPU, and of their earlier dtypes and shapes.
        """
        if self._large or self._now.memory.is_cpu:
            return None
        held = self._held()
        if dict(zip(held, map(_LOOK, held.values()), strict=True)) != self._looks:
            return None
        if self._spans is None or self._spans[0] != names:
            places = {name: place for place, name in enumerate(self._small)}
            self._spans = names, self._now.spans([places[name] for name in names])
        self._now.fill([held[name] for name in self._small])
        return self._now.differs_on_device(self._then, self._spans[1])

    def values(self) -> dict[str, Tensor]:
        """Returns the snapshot's copies of the model's buffers, by name. The next `take` may overwrite them."""
        return {**dict(zip(self._small, self._then.each, strict=True)), **self._copies}

    def put_into(self, *states: dict[str, Any]) -> None:
        """Overwrites the buffers in these state dicts with copies of the snapshot's values."""
        for state in states:
            state.update({name: copy_of(value) for name, value in self.values().items() if name in state})

    def restore(self) -> None:
        """Restores the model's buffers from the snapshot.

        A buffer that was added since stays as it is, on the assumption that each forward pass makes it anew.
        """
        put_buffers(self._contents.model, self.values())

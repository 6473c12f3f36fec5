"""The buffers of a model: what a forward pass changes without a gradient, such as running means and counters.

As in torch's DistributedDataParallel those of one participant count, and all others take them over, to the bit. A
mean would be no value that anybody computed: it turns complex numbers and infinities into others, and lets constants
drift by a rounding at each step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import compress
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from coxless._internal.pytorch.private import buffers_of, non_persistent_buffers_of
from coxless._internal.state.buffers import put_buffer
from coxless._internal.trees.pieces import same_bits
from coxless.training.state.contents import Contents
from coxless.training.state.copies import Copies


def named_owners(model: nn.Module) -> Iterator[tuple[str, nn.Module, str]]:
    """Each buffer once: its name, the module that has it, and its name there. Those that are None are left out."""
    seen: set[int] = set()
    for prefix, module in model.named_modules():
        for name, buffer in buffers_of(module).items():
            if buffer is not None and id(buffer) not in seen:
                seen.add(id(buffer))
                yield f"{prefix}.{name}" if prefix else name, module, name


def all_owners(model: nn.Module) -> list[tuple[str, nn.Module, str]]:
    """As `named_owners`; those that are None, and those that several modules share, under each of their names."""
    return [
        (f"{prefix}.{name}" if prefix else name, module, name)
        for prefix, module in model.named_modules()
        for name in buffers_of(module)
    ]


def not_persistent(model: nn.Module) -> dict[str, Tensor]:
    """The buffers that `state_dict` leaves out."""
    return {
        name: buffers_of(module)[own]
        for name, module, own in named_owners(model)
        if own in non_persistent_buffers_of(module)
    }


def put_buffers(model: nn.Module, values: Mapping[str, Tensor]) -> None:
    """Gives the buffers of these names their values, as `put_buffer` does. A name that the model lacks is ignored."""
    for name, module, own in all_owners(model):
        if name in values:
            put_buffer(model, module, own, values[name])


LARGE = 1 << 20
"""Bytes: a larger buffer is compared by itself, without a second copy."""
_LOOK = attrgetter("dtype", "shape", "device")


class Snapshot:
    """The buffers of a model as they were at one moment: when this was made, or when `take` was called last."""

    def __init__(self, contents: Contents, names: Collection[str] | None = None) -> None:
        """names: of the only buffers to keep."""
        self._contents, self.names = contents, names
        self._looks: Mapping[str, object] | None = None
        self.take()

    def take(self) -> None:
        """Keeps them as they are now, and forgets how they were before."""
        held = self._held()
        if not held and self._looks == {}:
            return
        looks = dict(zip(held, map(_LOOK, held.values()), strict=True))
        if looks != self._looks:
            self._make_room(held, looks)
        self._then.fill([held[name] for name in self._small])
        # By themselves. A table that many layers share is copied once.
        large = {id(held[name]): held[name] for name in self._large}
        copies = {key: buffer.detach().clone() for key, buffer in large.items()}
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

    def changed(self) -> set[str]:
        """Returns the names of the buffers that are other ones now, in any bit. Those that have come since are, too."""
        held = self._held()
        if dict(zip(held, map(_LOOK, held.values()), strict=True)) != self._looks:
            return set(held)
        self._now.fill([held[name] for name in self._small])
        changed = set(compress(self._small, self._now.other_than(self._then)))
        return changed.union(name for name in self._large if not same_bits(held[name], self._copies[name]))

    def values(self) -> dict[str, Tensor]:
        """Returns the kept values by name. The next `take` overwrites them."""
        return {**dict(zip(self._small, self._then.each, strict=True)), **self._copies}

    def put_into(self, *states: dict[str, Any]) -> None:
        """Have these values, too, in what `state_dict` has given of the model."""
        for state in states:
            state.update({name: value.clone() for name, value in self.values().items() if name in state})

    def restore(self) -> None:
        """Put them back.

        One that has come since is left as it is: nobody had it before, and each forward pass makes it anew.
        """
        put_buffers(self._contents.model, self.values())

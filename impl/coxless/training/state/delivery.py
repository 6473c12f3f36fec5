"""Sending buffers from one participant to all."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from coxless._internal.pytorch.private import copy_each
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.buffers import put_buffers
from coxless.training.state.contents import Contents
from coxless.training.state.copies import Copies


class Delivery:
    """Some buffers of a model, and room in one piece in which they travel."""

    def __init__(self, contents: Contents, names: Sequence[str], device: torch.device) -> None:
        """names: of the buffers. Each is looked up when it is needed: a loop body may put another one in its place."""
        self._contents, self._names = contents, names
        buffers = self._buffers()
        self._copies = Copies(buffers, buffers[0].device if buffers else device)
        # Buffers on a GPU go to Gloo in one piece: each copy between the two waits for the GPU.
        memory = self._copies.memory
        self._sent = memory if memory.device == device else torch.zeros_like(memory, device=device)

    def start(self, group: EpochGroup, source: int, *, fits: bool = True) -> None:
        """Begins to send the buffers of participant `source` to all.

        fits: whether they still have their types and shapes. If not, as many bytes travel, and mean nothing.
        """
        if fits and group.index == source:
            self._copies.fill(self._buffers())
            if self._sent is not self._copies.memory:
                self._sent.copy_(self._copies.memory)
        group.start_broadcast(self._sent, source)

    def values(self) -> dict[str, Tensor]:
        """Returns the buffers that came, by name. The next `start` overwrites them."""
        if self._sent is not self._copies.memory:
            self._copies.memory.copy_(self._sent)
        return dict(zip(self._names, self._copies.each, strict=True))

    def take(self) -> None:
        """Gives this participant the buffers that came."""
        values = self.values()
        try:
            with torch.no_grad():
                copy_each(self._buffers(), self._copies.each)
        except RuntimeError:  # one of them cannot be written to, and has to be another tensor
            put_buffers(self._contents.model, values)

    def _buffers(self) -> list[Tensor]:
        held = self._contents.buffers()
        return [held[name] for name in self._names]

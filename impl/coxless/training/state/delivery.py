"""Broadcasts model buffers from one rank to all."""

from collections.abc import Sequence

import torch
from torch import Tensor

from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.buffers import put_buffers
from coxless.training.state.contents import Contents
from coxless.training.state.copies import Copies


class Delivery:
    """A reusable broadcast of some of a model's buffers, packed into one flat tensor."""

    def __init__(self, contents: Contents, names: Sequence[str], device: torch.device) -> None:
        """Allocates a flat tensor on the backend's `device`, for broadcasting the model buffers `names`.

        The buffers are looked up anew in `contents`, the view of the model, at each use.
        """
        self._contents, self._names = contents, names
        buffers = self._buffers()
        self._copies = Copies(buffers, buffers[0].device if buffers else device)
        # Buffers on a GPU go to Gloo in one piece: each copy between the two waits for the GPU.
        memory = self._copies.memory
        self._sent = memory if memory.device == device else torch.zeros_like(memory, device=device)

    def start(self, group: EpochGroup, source: int, *, fits: bool = True) -> None:
        """Starts the asynchronous broadcast of the buffers given to the constructor, from group index `source`.

        All ranks call it. Pass `fits=False` if this rank's buffers have changed dtype or shape since construction. A
        source then sends stale bytes, which no rank may use, so that the collective's size still matches.
        """
        if fits and group.index == source:
            self._copies.fill(self._buffers())
            if self._sent is not self._copies.memory:
                self._sent.copy_(self._copies.memory)
        group.start_broadcast(self._sent, source)

    def values(self) -> dict[str, Tensor]:
        """Returns the model buffers from the finished broadcast, by name. The next broadcast overwrites them."""
        if self._sent is not self._copies.memory:
            self._copies.memory.copy_(self._sent)
        return dict(zip(self._names, self._copies.each, strict=True))

    def take(self) -> None:
        """Overwrites this rank's model buffers with those from the broadcast, which must have finished."""
        values = self.values()
        try:
            self._copies.put_into(self._buffers())
        except RuntimeError:  # a buffer is not writable, and has to be replaced
            put_buffers(self._contents.model, values)

    def _buffers(self) -> list[Tensor]:
        held = self._contents.buffers()
        return [held[name] for name in self._names]

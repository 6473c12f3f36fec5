"""The buffer broadcast: after each step, all ranks have the model buffers of one of them, as in DDP."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.buffers import Snapshot, named_owners
from coxless.training.state.delivery import Delivery
from coxless.training.state.training_state import TrainingState


class Postponed(NamedTuple):
    """Model buffers that were received with the gradients, and that this rank applies only after its loop body."""

    came: Delivery
    values: Mapping[str, Tensor]
    own: Snapshot
    """This rank's own values of those buffers, when they were received."""


class BufferSync:
    """Broadcasts from one rank the model buffers that have changed on any rank."""

    def __init__(self, group: EpochGroup, state: TrainingState, device: torch.device) -> None:
        self._group, self._state, self._device = group, state, device
        self.names = [name for name, *_ in named_owners(state.model)]
        # The source and the buffers of the last step's broadcast. The next step most likely needs the same.
        self._source, self._moved = -1, [False] * len(self.names)
        self._expected: Delivery | None = None
        self._own: Snapshot | None = None
        self.layout = state.fingerprints()[1]
        """A hash that includes the buffers' names, types and shapes."""

    def moved(self, before: Snapshot | None, postponed: Postponed | None = None) -> list[bool]:
        """Returns for each buffer whether this rank has changed it since `before`; a postponed one, since it came."""
        changed = before.changed() if self.names and before is not None else set()
        if postponed is not None:
            changed = changed.difference(postponed.values) | postponed.own.changed()
        return [name in changed for name in self.names]

    def prefetch(self, *, fits: bool) -> None:
        """Starts the same broadcast as in the last step, to overlap it with the gradients. See `Delivery.start`."""
        if self._expected is not None:
            self._expected.start(self._group, self._source, fits=fits)

    def fetch(self, source: int, moved: list[bool], *, prefetched: bool) -> Delivery | None:
        """Broadcasts the buffers flagged in `moved` from group index `source`, and returns them unapplied, or None.

        With `prefetched`, the result of `prefetch` is used if it covers them.
        """
        came = self._expected if prefetched and source == self._source else None
        if source != self._source or moved != self._moved:
            if any(new and not old for new, old in zip(moved, self._moved, strict=True)):
                came = None
            names = list(compress(self.names, moved))
            self._source, self._moved = source, moved
            self._expected = Delivery(self._state.contents, names, self._device) if names else None
        if self._expected is None:
            return None
        if came is None:
            came = self._expected
            came.start(self._group, source)
            self._group.finish()
        return came

    def postpone(self, came: Delivery) -> Postponed:
        """Keeps received buffers, to apply them after the loop body. The result is valid until the next broadcast."""
        values = came.values()
        if self._own is not None and self._own.names == values.keys():
            self._own.take()
        else:
            self._own = Snapshot(self._state.contents, values.keys())
        return Postponed(came, values, self._own)

"""The buffer sync: after each step all participants have the buffers of one of them."""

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
    """Buffers that have come with the gradients, and that this rank takes only after its loop body."""

    came: Delivery
    values: Mapping[str, Tensor]
    own: Snapshot
    """This rank's buffers of the same names, as they were then."""


class BufferSync:
    """Broadcasts the buffers that have changed on any participant."""

    def __init__(self, group: EpochGroup, state: TrainingState, device: torch.device) -> None:
        self._group, self._state, self._device = group, state, device
        self.names = [name for name, *_ in named_owners(state.model)]
        # Whose buffers were broadcast in the last step, and which. The next step most probably needs the same.
        self._source, self._moved = -1, [False] * len(self.names)
        self._expected: Delivery | None = None
        self._own: Snapshot | None = None
        self.layout = state.fingerprints()[1]
        """A hash that includes the buffers' names, types and shapes."""

    def moved(self, before: Snapshot | None, postponed: Postponed | None = None) -> list[bool]:
        """For each buffer whether it has changed on this rank: since it was postponed, or else since `before`."""
        changed = before.changed() if self.names and before is not None else set()
        if postponed is not None:
            changed = changed.difference(postponed.values) | postponed.own.changed()
        return [name in changed for name in self.names]

    def prefetch(self, *, fits: bool) -> None:
        """Starts the broadcast of the last step, to run along with the gradients. fits: see `Delivery.start`."""
        if self._expected is not None:
            self._expected.start(self._group, self._source, fits=fits)

    def fetch(self, source: int, moved: list[bool], *, prefetched: bool) -> Delivery | None:
        """Returns the changed buffers of participant `source`, if there are any. The model is not touched."""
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
        """Keeps what `fetch` has returned for later. The result is valid until the next broadcast."""
        values = came.values()
        if self._own is not None and self._own.names == values.keys():
            self._own.take()
        else:
            self._own = Snapshot(self._state.contents, values.keys())
        return Postponed(came, values, self._own)

"""The buffer broadcast: after each step, all ranks have the model buffers of one of them, as in DDP."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress
from typing import NamedTuple

import torch
from torch import Tensor

from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.buffers import Snapshot, unique_buffer_slots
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
        self.names = [name for name, *_ in unique_buffer_slots(state.model)]
        # The source and the buffers of the last step's broadcast. The next step most likely needs the same.
        self._source, self._moved = -1, [False] * len(self.names)
        self._expected: Delivery | None = None
        self._own: Snapshot | None = None
        self.layout = state.fingerprints()[1]
        """A hash that includes the buffers' names, types and shapes."""

    def moved(self, before: Snapshot | None, postponed: Postponed | None = None) -> list[bool]:
        """Returns, for each model buffer in `names`, whether this rank has changed it since the snapshot `before`.

        With `before` None, none has changed. The buffers in `postponed`, which were received but not yet applied, are
        compared with this rank's values at the time of their receipt instead.
        """
        changed = before.changed() if self.names and before is not None else set()
        if postponed is not None:
            changed = changed.difference(postponed.values) | postponed.own.changed()
        return [name in changed for name in self.names]

    def prefetch(self, *, fits: bool) -> None:
        """Starts an asynchronous broadcast of the model buffers that were broadcast last time, from the same rank.

        It predicts what `fetch` will need, to overlap with other collectives. Pass `fits=False` if the buffers' dtypes
        or shapes have changed on this rank: it then takes part with dummy bytes.
        """
        if self._expected is not None:
            self._expected.start(self._group, self._source, fits=fits)

    def fetch(self, source: int, moved: list[bool], *, prefetched: bool) -> Delivery | None:
        """Broadcasts the model buffers flagged in `moved` from group index `source`, and returns them unapplied.

        Returns None if no buffer is flagged. Set `prefetched` if the broadcast that `prefetch` started has completed:
        its result is then returned instead, if it has the same source and includes all flagged buffers.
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
        """Returns the received model buffers `came`, with a snapshot of this rank's own values of them.

        The caller applies them after the loop body. The result is valid until the next broadcast.
        """
        values = came.values()
        if self._own is not None and self._own.names == values.keys():
            self._own.take()
        else:
            self._own = Snapshot(self._state.contents, values.keys())
        return Postponed(came, values, self._own)

"""The buffer broadcast: after each step, all ranks have the model buffers of one of them, as in DDP."""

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

        With `before` None, none has changed. `postponed` has buffers that this rank received from a broadcast, and has
        not yet copied into its model. Those count only if this rank has changed its own since that broadcast.
        """
        changed = before.changed() if self.names and before is not None else set()
        if postponed is not None:
            changed = changed.difference(postponed.values) | postponed.own.changed()
        return [name in changed for name in self.names]

    def prefetch(self, *, fits: bool) -> None:
        """Starts an asynchronous broadcast of the model buffers that were broadcast last time, from the same rank.

        All ranks must call it. It guesses what `fetch` will need, so that the broadcast overlaps with other
        collectives, and does nothing if the last `fetch` had no buffers. Pass `fits=False` if the buffers' dtypes or
        shapes have changed on this rank: it then takes part with dummy bytes.
        """
        if self._expected is not None:
            self._expected.start(self._group, self._source, fits=fits)

    def fetch(self, source: int, moved: list[bool], *, prefetched: bool) -> Delivery | None:
        """Broadcasts model buffers from group index `source`, and returns them without copying them into the model.

        `moved`, the same on all ranks, says for each buffer in `names` whether to send it. With none, the result is
        None. Set `prefetched` if the broadcast that `prefetch` started has completed: its result is then returned
        instead, if it has the same source and includes all these buffers.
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
        """Returns the broadcast model buffers `came`, for the caller to copy into the model after the loop body.

        The result also has a snapshot of this rank's own values of them, which reveals those that the rest of the body
        changes. It is valid until the next broadcast.
        """
        values = came.values()
        if self._own is not None and self._own.names == values.keys():
            self._own.take()
        else:
            self._own = Snapshot(self._state.contents, values.keys())
        return Postponed(came, values, self._own)

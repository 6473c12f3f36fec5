"""Saves the checkpoints of one shard, in step with the other ranks of its replica."""

import logging
from collections.abc import Callable, Mapping
from typing import Any

from coxless.training.restart.lease import Job
from coxless.training.restart.non_finite import NonFinite, non_finite
from coxless.training.restart.saver import Saver, announce
from coxless.training.sharded.checkpoints import ShardCheckpoints
from coxless.training.sharded.siblings import Siblings
from coxless.training.state.structure import Words

logger = logging.getLogger(__name__)


class ShardSaver(Saver):
    """Saves the checkpoints of this rank's shard.

    All ranks of the replica begin a checkpoint at the same global step, and later tell each other if they wrote it.
    """

    checkpoints: ShardCheckpoints

    def __init__(self, checkpoints: ShardCheckpoints, every: int, siblings: Siblings, *, patience: float) -> None:
        super().__init__(checkpoints, every, patience=patience)
        self.every, self._siblings = every, siblings
        self._pending: int | None = None
        """The global step of the checkpoint that this replica has begun, until its ranks have shared the outcome."""
        self._seconds = 0.0

    def join(self, job: Job, *, begins: bool) -> None:
        """Record which job this rank is in, as `Saver.join` does.

        If the job `begins`, forget which checkpoints have all their shards, since it may resume from an older one.
        """
        if begins:
            self._pending = None
            self.checkpoints.forget()
        super().join(job, begins=begins)

    def loaded_together(self, state: Mapping[str, Any]) -> None:
        """Record that the checkpoint of which this rank has loaded the shard `state` is complete, and needs no saving.

        All ranks of the replica call it: it all-gathers their shards' counts of NaN and infinity.
        """
        self.loaded(state["position"])
        self.checkpoints.mark_whole(state["position"], self._siblings.gather("a loaded checkpoint", non_finite(state)))

    def due(self, position: int, *, first: bool) -> bool:
        """Return whether to copy the state for a checkpoint now: one is due, and every rank of this replica can write.

        All ranks of the replica call it at the start of each step. It is a collective among them while a checkpoint is
        due, or the outcome of the last one is unknown.

        Args:
            position: The global step.
            first: Whether this replica is the one that writes checkpoints.
        """
        is_due = super().due(position, first=first)
        if not self._due and self._pending is None:
            return False
        is_busy = self._copy is not None or not self._is_idle()
        said = self._siblings.gather(f"a checkpoint at {position}", [is_due, is_busy, self._counts_of(self._pending)])
        if any(busy for _, busy, _ in said):
            return False
        if self._pending is not None:
            self._settle(self._pending, [counts for *_, counts in said])
        self._pending = position if all(due for due, *_ in said) else None
        return self._pending is not None

    def copy(
        self, position: int, state: Callable[[], Mapping[str, Any]], trains: Words, *, overlaps: bool = False
    ) -> None:
        """Copy this rank's shard to host memory for a checkpoint, as `Saver.copy` does.

        It never overlaps the loop body, since one shard alone could not be taken again at a later step.
        """
        super().copy(position, state, trains)
        if self._copy is None:  # it has failed here alone, and `due` has to give the same answer on all ranks
            self._saved = position

    def is_whole(self, position: int) -> bool:
        """Return whether all ranks of this replica have written their shard of the checkpoint at this global step.

        It is a collective of those ranks. Each calls `finish` first, since a running write counts as not written.
        """
        said = self._siblings.gather("the last checkpoint", [self._written == position, self._counts_of(position)])
        if self.checkpoints.whole != position:
            self._settle(position, [counts for _, counts in said])
        return all(written for written, _ in said)

    def _counts_of(self, position: int | None) -> NonFinite | None:
        """Return the counts of NaN and infinity in the shard that this rank has just written for step `position`.

        The result is None if it has not written that shard, or if the shard's trained parameters have NaN.
        """
        counts = self.checkpoints.written
        return counts if self._written == position and counts and not counts.nans else None

    def _settle(self, position: int, shards: list[Any]) -> None:
        """Record and log whether the checkpoint of step `position` is usable: it is if no entry of `shards` is None.

        `shards` has each shard's counts of NaN and infinity; None if it is unwritten or has NaN in trained parameters.
        """
        self._pending, checkpoints = None, self.checkpoints
        if all(shards):
            checkpoints.mark_whole(position, shards)
        else:
            checkpoints.incomplete.append(position)
        if self._siblings.index == 0 and all(shards):
            announce(position, self._seconds)
        elif self._siblings.index == 0:
            told = "the checkpoint of position %d does not count: shard %d is not written, or has NaN weights"
            logger.error(told, position, shards.index(None))

    def _note_written(self, position: int, seconds: float) -> None:
        self._seconds = seconds  # `_settle` announces the checkpoint, once all shards are written

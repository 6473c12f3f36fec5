"""Checkpoints of a sharded model.

Format:
    - `shard-INDEX-of-SIZE/`: for each rank of a replica, a checkpoint folder of `DataParallel` with its shard.
    - A checkpoint is *whole* if each of these folders has a file of its global step, and all those files are of the
      same update: they have the same `stamp` in their entry `shard`.
"""

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from coxless.errors import CheckpointError, StateMismatchError
from coxless.storage.objects import Url, locate
from coxless.storage.recognition import STEP
from coxless.training.group.siblings import Alone
from coxless.training.restart.checkpoints import Checkpoints, NonFinite, non_finite
from coxless.training.restart.lease import Job
from coxless.training.restart.saver import Saver
from coxless.training.sharded.state import SHARD
from coxless.training.state.structure import Words

logger = logging.getLogger(__name__)


def folder_of_shard(folder: Path | Url, index: int, size: int) -> Path | Url:
    """Return the subfolder of the checkpoint folder `folder` that is for shard `index` of `size`."""
    return folder / f"shard-{index}-of-{size}"


class ShardCheckpoints(Checkpoints):
    """The checkpoint folder of one shard. It keeps a complete checkpoint until all shards have a later one."""

    def __init__(self, folder: str | os.PathLike[str] | Url, index: int, size: int, *, keep: int = 3) -> None:
        """Use the subfolder of `folder` that is for shard `index` of `size`. Nothing is written yet.

        It keeps `keep - 1` checkpoints that have all their shards, but at least one, plus the one being written.
        """
        self._all, self._size = Checkpoints(folder, keep=keep), size
        super().__init__(folder_of_shard(self._all.folder, index, size), keep=max(1, keep - 1))
        self.whole: int | None = None
        """The global step of the newest checkpoint that all shards are known to have."""
        self.incomplete: list[int] = []
        """The global steps after `whole` whose checkpoint this rank has tried to write, and some shard lacks."""
        self.written: NonFinite | None = None
        """The counts of NaN and infinity in the shard of the last `write`. None if it has not replaced the file."""
        self._totals: dict[int, NonFinite] = {}
        """By global step, those counts over all shards, as the ranks have told each other."""

    @cached_property
    def _shards(self) -> list[Checkpoints]:
        return [Checkpoints(folder_of_shard(self._all.folder, each, self._size)) for each in range(self._size)]

    def forget(self) -> None:
        """Clear this rank's record of which checkpoints have all their shards, and which lack one. No file changes."""
        self.whole, self.incomplete, self._totals = None, [], {}

    def mark_whole(self, position: int, shards: Sequence[Sequence[int]]) -> None:
        """Record that all shards of step `position` are written, so that a later `write` may delete older checkpoints.

        `shards` has each shard's counts of NaN and infinity, as a `NonFinite` pair.
        """
        self.whole, self.incomplete, self._totals[position] = position, [], _total(shards)

    def write(self, state: Mapping[str, Any], trains: Words) -> None:
        """Write this rank's shard, as `Checkpoints.write` does, and keep its NaN and infinity counts in `written`."""
        self.written = None
        super().write(state, trains)

    def refuse_other_layouts(self) -> None:
        """Raise StateMismatchError if the parent folder has unsharded checkpoints, or another number of shards."""
        folder = self._all.folder
        if sizes := self._all.shard_counts() - {self._size}:
            raise StateMismatchError(
                f"the checkpoints in {folder} have {min(sizes)} shards, and a replica has {self._size} ranks: start "
                f"{min(sizes)} for each, or load coxless.training.whole_weights() of that folder and give another one"
            )
        if self._all.positions() or any(map(STEP.fullmatch, self._all.names())):
            raise StateMismatchError(
                f"{folder} holds checkpoints of an unsharded model or of savepoints: load their weights before the "
                "model is sharded, and give another folder"
            )

    def _clean_up(self, saved: int, own: NonFinite) -> None:
        self.written = own
        while len(self.incomplete) > 1:  # keep the oldest: the previous writer may have saved all its shards
            if (position := self.incomplete.pop()) != saved:
                self._delete(position)
        whole = self.whole
        if whole is not None and whole <= saved and self._non_finite_at(whole) and (counts := self._totals.get(whole)):
            super()._clean_up(whole, counts)
        self._remove_debris(saved)

    def _visible_shards(self) -> list[Checkpoints]:
        """Return the shard folders in which this rank sees files. That omits those on another machine's local disk.

        The deletion of old checkpoints looks at them all, so that ranks that share a disk keep the same checkpoints.
        """
        return [each for each in self._shards if each.names()]

    def _non_finite_in_all_files(self, position: int) -> NonFinite | None:
        if position in self._totals:
            return self._totals[position]
        counts = [each._non_finite_at(position) for each in self._visible_shards()]
        return _total([each for each in counts if each]) if counts and all(counts) else None

    def _complete(self, names: list[str]) -> list[int]:
        shards = [each._complete(each.names()) for each in self._visible_shards()]
        return [position for position in super()._complete(names) if all(position in each for each in shards)]

    def _delete(self, position: int) -> None:
        super()._delete(position)
        self._totals.pop(position, None)


def _total(shards: Sequence[Sequence[int]]) -> NonFinite:
    return NonFinite(*map(sum, zip(*shards, strict=True)))


class ShardSaver(Saver):
    """Saves the checkpoints of this rank's shard.

    All ranks of the replica begin a checkpoint at the same global step, and later tell each other if they wrote it.
    """

    checkpoints: ShardCheckpoints

    def __init__(self, checkpoints: ShardCheckpoints, every: int, siblings: Alone, *, patience: float) -> None:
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
            super()._announce(position, self._seconds)
        elif self._siblings.index == 0:
            told = "the checkpoint of position %d does not count: shard %d is not written, or has NaN weights"
            logger.error(told, position, shards.index(None))

    def _announce(self, position: int, seconds: float) -> None:
        self._seconds = seconds


def whole_weights(folder: str | os.PathLike[str]) -> dict[str, Any]:
    """Merges the shards of a sharded model's checkpoint, and returns a state dict for the unsharded model.

    It takes the newest complete checkpoint: all its shards are readable, from the same update, and without NaN in their
    trained weights.

    It runs in a single process, and needs no process group. The tensors are on the CPU. Besides them it holds one shard
    of the training state at a time.

    Args:
        folder: The path or URL that `DataParallel` got as `checkpoint`.

    Raises:
        CheckpointError: The folder has no complete checkpoint of a sharded model, or cannot be read.
    """
    place: Path | Url = locate(folder)
    sizes = Checkpoints(place).shard_counts()
    found = [(position, size) for size in sizes for position in ShardCheckpoints(place, 0, size).positions()]
    for position, size in sorted(found, reverse=True):
        if (weights := _joined([ShardCheckpoints(place, index, size) for index in range(size)], position)) is not None:
            return weights
        logger.warning("the checkpoint of position %d in %s is not whole, and is passed over", position, place)
    raise CheckpointError(f"{place} has no whole checkpoint of a sharded model: give the folder above the shard-* ones")


def _joined(shards: list[ShardCheckpoints], position: int) -> dict[str, Any] | None:
    weights: dict[str, Any] = {}
    stamps = set()
    for each in shards:
        if (state := each.read(position)) is None:
            return None
        stamps.add(state[SHARD]["stamp"])
        for name, shard in state["model"].items():
            if (cut := state[SHARD]["cuts"].get(name)) is None:
                weights.setdefault(name, shard)
                continue
            if name not in weights:
                weights[name] = torch.empty(cut[0], dtype=shard.dtype, device="cpu")
            weights[name][tuple(slice(at, at + n) for at, n in zip(cut[1], shard.shape, strict=True))] = shard
        del state
    return weights if len(stamps) == 1 else None

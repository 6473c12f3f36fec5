"""Checkpoints of a sharded model.

Format:
    - `shard-INDEX-of-SIZE/`: for each rank of a replica, a folder of `DataParallel` with its shard of the state.
    - A checkpoint is whole if each of these has its position, with the same `stamp` in the entry `shard`.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any

import torch

from coxless.errors import CheckpointError, StateMismatchError
from coxless.storage.objects import Url, locate
from coxless.storage.recognition import STEP
from coxless.training.group.siblings import Alone
from coxless.training.restart.checkpoints import Checkpoints, _NonFinite
from coxless.training.restart.lease import Job
from coxless.training.restart.saver import Saver
from coxless.training.sharded.state import SHARD

logger = logging.getLogger(__name__)


def folder_of_shard(folder: Path | Url, index: int, size: int) -> Path | Url:
    """Return the folder of one of `size` shards, within that of all."""
    return folder / f"shard-{index}-of-{size}"


class ShardCheckpoints(Checkpoints):
    """The folder of one shard. It deletes a checkpoint only once a later one is known to be whole."""

    def __init__(self, folder: str | os.PathLike[str] | Url, index: int, size: int, *, keep: int = 3) -> None:
        """`folder` is that of all shards. The checkpoint that is being written counts for `keep`, unless that is 1."""
        self._all, self._size = Checkpoints(folder, keep=keep), size
        super().__init__(folder_of_shard(self._all.folder, index, size), keep=max(1, keep - 1))
        self.whole: int | None = None
        """The newest position that all shards are known to have."""
        self.incomplete: list[int] = []
        """The positions after it that this rank has tried to write, and that some shard lacks."""
        self.has_nan = False
        """Whether the last checkpoint written here has NaN weights."""

    def refuse_other_layouts(self) -> None:
        """Raise StateMismatchError if the folder of all shards has checkpoints that are cut in another way."""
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

    def _clean_up(self, saved: int, own: _NonFinite) -> None:
        self.has_nan = own.nans > 0
        while len(self.incomplete) > 1:  # the first one may be whole by the replica that wrote before this one
            if (position := self.incomplete.pop()) != saved:
                self._delete(position)
        if (whole := self.whole) is not None and whole <= saved and (counts := self._non_finite_at(whole)):
            super()._clean_up(whole, counts)
        self._remove_debris(saved)


class ShardSaver(Saver):
    """Saves one shard. All siblings begin a checkpoint at the same position, and find out whether it is whole."""

    checkpoints: ShardCheckpoints

    def __init__(self, checkpoints: ShardCheckpoints, every: int, siblings: Alone, *, patience: float) -> None:
        super().__init__(checkpoints, every, patience=patience)
        self.every, self._siblings = every, siblings
        self._open: int | None = None
        """The position of the checkpoint that the siblings have begun, until its outcome is known."""
        self._seconds = 0.0

    def join(self, job: Job, *, begins: bool) -> None:
        """Record which job this rank is in, as `Saver.join` does.

        If the job `begins`, forget which checkpoints have all their shards, since it may resume from an older one.
        """
        if begins:
            self._open, self.checkpoints.whole, self.checkpoints.incomplete = None, None, []
        super().join(job, begins=begins)

    def loaded(self, position: int) -> None:
        """Record that each rank of this replica has loaded its shard of the checkpoint at this global step."""
        super().loaded(position)
        self.checkpoints.whole = position

    def due(self, position: int, *, first: bool) -> bool:
        """As `Saver.due`, but only if every shard can be written now. Near a checkpoint it is a collective."""
        is_due = super().due(position, first=first)
        if not self._due and self._open is None:
            return False
        is_busy = self._copy is not None or not self._is_idle()
        said = self._siblings.gather(f"a checkpoint at {position}", [is_due, is_busy, self._has(self._open)])
        if any(busy for _, busy, _ in said):
            return False
        if self._open is not None:
            self._settle(self._open, [has for *_, has in said])
        self._open = position if all(due for due, *_ in said) else None
        return self._open is not None

    def is_whole(self, position: int) -> bool:
        """Return whether all ranks of this replica have written their shard of the checkpoint at this global step.

        All of them have to call it, after `finish`.
        """
        said = self._siblings.gather("the last checkpoint", [self._written == position, self._has(position)])
        if self.checkpoints.whole != position:
            self._settle(position, [has for _, has in said])
        return all(written for written, _ in said)

    def _has(self, position: int | None) -> bool:
        return self._written == position and not self.checkpoints.has_nan

    def _settle(self, position: int, shards: list[bool]) -> None:
        self._open, checkpoints = None, self.checkpoints
        if all(shards):
            checkpoints.whole, checkpoints.incomplete = position, []
        else:
            checkpoints.incomplete.append(position)
        if self._siblings.index == 0 and all(shards):
            super()._announce(position, self._seconds)
        elif self._siblings.index == 0:
            told = "the checkpoint of position %d does not count: shard %d is not written, or has NaN weights"
            logger.error(told, position, shards.index(False))

    def _announce(self, position: int, seconds: float) -> None:
        self._seconds = seconds


def whole_weights(folder: str | os.PathLike[str]) -> dict[str, Any]:
    """Returns the weights of the newest whole checkpoint of a sharded model, for `load_state_dict` of an unsharded one.

    It runs in a single process, and needs no process group. The tensors are on the CPU. Besides them it holds one shard
    of the training state at a time.

    Args:
        folder: The path or URL that `DataParallel` got as `checkpoint`.

    Raises:
        CheckpointError: The folder has no whole checkpoint of a sharded model, or cannot be read.
    """
    place: Path | Url = locate(folder)
    for size in sorted(Checkpoints(place).shard_counts()):
        shards = [ShardCheckpoints(place, index, size) for index in range(size)]
        for position in shards[0].positions():
            if (weights := _joined(shards, position)) is not None:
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

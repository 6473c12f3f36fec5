"""Saves and loads one shard of the training state. A checkpoint counts only if the replica has all its shards."""

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from coxless.errors import CheckpointError
from coxless.protocol.text import printable
from coxless.training.driver.storage import Storage
from coxless.training.group.crew_interface import CrewLike
from coxless.training.restart.catalogue import folder_of_shard
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.resharding import mark_of
from coxless.training.sharded.saver import ShardSaver
from coxless.training.sharded.siblings import Siblings
from coxless.training.sharded.state import ShardedState

logger = logging.getLogger(__name__)


class ShardStorage(Storage):
    """The checkpoints and emergency saves of one rank of a sharded replica, which reads and writes only its shard."""

    saver: ShardSaver | None
    _state: ShardedState
    _shares_rescue_folder = True

    def __init__(self, state: ShardedState, saver: ShardSaver | None, crew: CrewLike, siblings: Siblings) -> None:
        self._siblings = siblings
        super().__init__(state, saver, crew, siblings.termination)

    def _identity_of(self, state: Mapping[str, Any], rank: int) -> object:
        return rank, self._state.stamp

    def _folder_at(self, path: Path | str) -> Checkpoints:
        # Keep two states, since another rank of this replica may fail to write its shard of the newer one.
        return Checkpoints(folder_of_shard(Path(path), self._siblings.index, self._siblings.size), keep=2)

    def save_together(self, state: Callable[[], Mapping[str, Any]], *, wait: bool = True) -> None:
        """Write `state()` as this rank's shard of a checkpoint that may be the job's last.

        All ranks of this replica call it together, and always wait. If one's write fails, all write their shards to the
        launcher's rescue folder, if there is one. Does nothing without a checkpoint folder.
        """
        self.save(state)
        saver, position = self.saver, self._state.position
        if saver is None or saver.is_whole(position):
            return
        if saver.unsaved_position is None and self._rescue is not None:
            self._write(self._rescue, state)

    def furthest(self, beyond: int, *, begins: bool = False) -> dict[str, Any] | None:
        """Read this rank's shard of the newest complete checkpoint after global step `beyond`; None if there is none.

        All ranks of this replica call it together. `begins` is as in `Storage.furthest`. Raises CheckpointError if
        `beyond` is negative, each checkpoint lacks a shard, and the newest is after global step `every`: a start from
        scratch would then lose more updates than that argument of `DataParallel` allows.
        """
        if self.saver is not None:
            self.saver.checkpoints.held = self._state.held()
        candidates, newest = self._candidates(beyond, begins), -1
        found, is_saved = next(candidates)
        while True:
            marks, saved = zip(*self._siblings.gather("a resume", [_mark(found), is_saved]), strict=True)
            newest = max(newest, *(mark[0] for mark in marks))
            if min(marks) == max(marks) or min(marks)[0] < 0:
                break
            if _mark(found) == max(marks):
                del found
                found, is_saved = next(candidates)
        position, saver = min(marks)[0], self.saver
        if saver is not None and position < 0 and beyond < 0 and newest > saver.every:
            raise CheckpointError(
                f"shard {marks.index(min(marks))} of {len(marks)} lacks each checkpoint that the other shards have, up "
                f"to position {newest}; this rank's are in {printable(str(saver.checkpoints.path))}. Put the missing "
                "files back. To begin the training again, give another folder"
            )
        if position < newest and self._siblings.index == 0:
            logger.warning("the checkpoint of position %d lacks a shard, and is passed over", newest)
        if saver is not None and found is not None and position >= 0 and all(saved):
            saver.loaded_together(found)
        return found if position >= 0 else None

    def _candidates(self, beyond: int, begins: bool) -> Iterator[tuple[dict[str, Any] | None, bool]]:
        """Yield this rank's saved states after global step `beyond`, newest first, and finally `(None, False)`.

        Each comes with True if it is from the checkpoint folder, and False if from the launcher's rescue folder. With
        `begins` it first waits until no other job uses the checkpoint folder, unless `join` has ensured that.
        """
        below = math.inf
        while any(both := self._rescued_and_saved(beyond, below, begins=begins)):
            below, begins = max(_mark(each)[0] for each in both), False
            newest = [(each, each is both[1]) for each in both if _mark(each)[0] == below]
            del both
            yield from sorted(newest, key=lambda pair: (_mark(pair[0]), pair[1]), reverse=True)
            del newest
        yield None, False


def _mark(state: Mapping[str, Any] | None) -> list[Any]:
    return [-1] if state is None else mark_of(state)

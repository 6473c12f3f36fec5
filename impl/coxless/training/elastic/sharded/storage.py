"""When the ranks of a replica save their shards, and which checkpoint they take."""

from __future__ import annotations

from pathlib import Path

from coxless.hosts import CrewOfHosts
from coxless.stores.objects import Url
from coxless.training.driver.storage import Storage
from coxless.training.elastic.options import Options
from coxless.training.elastic.sharded.checkpoints import ShardedCheckpoints
from coxless.training.restart.saver import Saver
from coxless.training.state.training_state import TrainingState


class ShardSaver(Saver):
    """Shards of different positions make no checkpoint. So the position alone decides when one is saved."""

    def due(self, position: int, *, first: bool) -> bool:
        """As `Saver.due`, also while the last shard is still written: `keep_up` lets no third one follow."""
        return super().due(position, first=first) or (self._due and not (self.mount.trouble() or self._given_up))

    def rejoined(self) -> None:
        """Begin as a new process does: one of the other ranks of this replica may be one."""
        self._first, self._saved = False, -1


class ShardedStorage(Storage):
    """Saves and finds the shard of this rank."""

    saver: ShardSaver | None

    def __init__(
        self, state: TrainingState, crew: CrewOfHosts, folder: Path | Url | None, options: Options, *, patience: float
    ) -> None:
        """folder: of the user's checkpoints. patience: see `Saver`."""
        shard, shards, saver = crew.local.rank, crew.local.world.world_size, None
        self._folders: list[ShardedCheckpoints] = []
        if folder is not None:
            self._folders.append(ShardedCheckpoints(folder, shard, shards, keep=options.keep))
            saver = ShardSaver(self._folders[-1], options.every, patience=patience)
        super().__init__(state, saver, crew)
        if self._rescue is not None:
            self._rescue = ShardedCheckpoints(self._rescue.folder, shard, shards, keep=1)
            self._folders.append(self._rescue)

    def pass_over(self, position: int | None) -> None:
        """Take no checkpoint of this position or a later one, since another rank cannot. None: any again."""
        for folder in self._folders:
            folder.below = position

    def rejoined(self) -> None:
        """This rank's replica has joined the crew."""
        if self.saver is not None:
            self.saver.rejoined()

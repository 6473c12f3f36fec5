"""The checkpoint folder of one rank of a sharded replica. `restart/catalogue.py` has the format."""

import os
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, override

from coxless.storage.objects import Url
from coxless.training.restart import resharding
from coxless.training.restart.catalogue import folder_of_shard, listed
from coxless.training.restart.checkpoint_file import Tree
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.non_finite import NonFinite
from coxless.training.state.structure import Words


class ShardCheckpoints(Checkpoints):
    """The checkpoint folder of one shard. It keeps a complete checkpoint until all shards have a later one."""

    def __init__(self, folder: str | os.PathLike[str] | Url, index: int, size: int, *, keep: int = 3) -> None:
        """Use the subfolder of `folder` that is for shard `index` of `size`. Nothing is written yet.

        It keeps `keep - 1` checkpoints that have all their shards, but at least one, plus the one being written.
        """
        super().__init__(folder, keep=keep - 1 if keep > 1 else keep, shard=(index, size))
        self.held = resharding.Shard(index, size, {}, {})
        """What this rank's model holds. Set it before `furthest`."""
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
        size = self._shard[1]
        return [Checkpoints(folder_of_shard(self.root, each, size)) for each in range(size)]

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

    @override
    def _fits(self, saved: Tree) -> bool:
        return resharding.fits(saved, self.held)

    @override
    def _own_part(self, whole: Tree) -> Tree:
        return resharding.cut_for(whole, self.held)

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
        return [each for each in self._shards if listed(each.path)]

    def _non_finite_in_all_files(self, position: int) -> NonFinite | None:
        if position in self._totals:
            return self._totals[position]
        counts = [each._non_finite_at(position) for each in self._visible_shards()]
        return _total([each for each in counts if each]) if counts and all(counts) else None

    def _complete(self, names: list[str]) -> list[int]:
        shards = [each._complete(listed(each.path)) for each in self._visible_shards()]
        return [position for position in super()._complete(names) if all(position in each for each in shards)]

    def _delete(self, position: int) -> None:
        super()._delete(position)
        self._totals.pop(position, None)


def _total(shards: Sequence[Sequence[int]]) -> NonFinite:
    return NonFinite(*map(sum, zip(*shards, strict=True)))

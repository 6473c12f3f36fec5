"""Which slices of the weights a rank compares in an attempt.

A small model is compared whole every `compare_every` positions. A large one is compared in slices that are spread over
those positions, so that no step waits for all of it. It is compared whole where a checkpoint depends on that, and where
a loop begins and ends. A rendezvous within a loop compares only a sample.

The ranks do not negotiate. Nearly always they come to the same slices, since those follow from the position. Where they
do not, all see that by the kinds of their digests, and all compare the whole in the next step. That happens when only
one rank knows of a checkpoint, or when a rank has joined and does not know the position before.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from coxless._internal.trees.digests import SLICES, WHOLE, is_by_torch, kind_of


class Schedule(NamedTuple):
    """What a rank remembers of its comparisons."""

    previous: int = -1
    """The position of the step before. An update may move the position by more than one."""
    position: int = -1
    small: bool | None = None
    """Whether the model was small when this rank last looked."""
    owed: bool = False
    """The whole has to be compared. Until then no checkpoint is written."""
    by_torch: bool = False
    """Some rank has its weights on a device, so all make their digests as a device does."""

    def at(self, position: int) -> Schedule:
        """An attempt begins. One that is repeated has the same slices."""
        if position == self.position:
            return self
        return self._replace(
            previous=self.position if 0 <= self.position < position else position - 1, position=position
        )

    def sized(self, *, small: bool, whole: bool) -> Schedule:
        """The rank has looked at its model. whole: all of a large one is wanted."""
        return self._replace(small=small, owed=self.owed or self.small == (not small) or (whole and not small))

    def slices(self, every: int) -> int:
        """The slices to compare now."""
        if self.owed:
            return WHOLE
        if self.small:
            return WHOLE if self._passes(every) else 0
        return sum(self._passes(every, number * every // SLICES) << number for number in range(SLICES))

    def guards_checkpoint(self, every: int, interval: int) -> bool:
        """Whether a checkpoint is due now that is the first since a multiple of `every`, with one each `interval`.

        A difference stays unseen for up to `every` positions. Without this, it could get into all that are kept.
        """
        due = self.position // interval * interval
        return due > 0 and self._passes(interval) and due // every > self.previous // interval * interval // every

    def seen(self, digests: Collection[int]) -> Schedule:
        """The replicas have sent these digests, and those of one kind were equal."""
        kinds = set(map(kind_of, digests))
        if kinds == {0}:
            return self
        owed = len(kinds) > 1 or (self.owed and kinds.pop() & WHOLE != WHOLE)
        return self._replace(owed=owed, by_torch=self.by_torch or any(map(is_by_torch, digests)))

    def _passes(self, period: int, offset: int = 0) -> bool:
        """Whether the last update has come to `offset` plus a multiple of `period`, or gone over that."""
        return (self.position - offset) // period > (self.previous - offset) // period

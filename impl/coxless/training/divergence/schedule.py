"""Chooses which slices of the weights the ranks compare in each step, to detect divergence.

A small model is compared whole every `compare_every` steps. A large one is compared in slices that are spread over
those steps, so that no step waits for all of it. It is compared whole where a checkpoint depends on that, and where
a loop begins and ends. A rendezvous within a loop compares only a sample.

The ranks do not negotiate the slices, which nearly always follow from the global step alone. A digest says which slices
it covers. If those differ, all ranks compare the whole model in the next step. That happens when only one rank knows of
a checkpoint, or when a rank has joined and does not know the previous step.
"""

from collections.abc import Collection
from typing import NamedTuple

from coxless._internal.trees.digests import SLICES, WHOLE, is_by_torch, kind_of


class Schedule(NamedTuple):
    """One rank's state for choosing which slices of the weights are compared in the present step."""

    previous: int = -1
    """The global step before the last update. An update may advance it by more than one."""
    position: int = -1
    small: bool | None = None
    """Whether the model was small enough to compare whole, at the last check."""
    owed: bool = False
    """Whether a comparison of the whole model is pending. Until then no checkpoint is written."""
    by_torch: bool = False
    """Whether some rank has its weights on a GPU, so that all ranks must use the checksum that runs in torch."""

    def at(self, position: int) -> Schedule:
        """Returns the schedule moved on to global step `position`; unchanged if it is there already, as in a retry."""
        if position == self.position:
            return self
        return self._replace(
            previous=self.position if 0 <= self.position < position else position - 1, position=position
        )

    def sized(self, *, small: bool, whole: bool) -> Schedule:
        """Returns the schedule with `small` recorded: whether the model is always compared whole, never in slices.

        A comparison of all weights becomes due if `small` has changed, or if `whole` is true and `small` is not.
        """
        return self._replace(small=small, owed=self.owed or self.small == (not small) or (whole and not small))

    def slices(self, every: int) -> int:
        """Returns a bit mask of the eighths of each weight tensor that the ranks compare in this step; 0 for none.

        Each eighth is due once in `every` global steps, and all of them while a comparison of the whole model is
        `owed`.
        """
        if self.owed:
            return WHOLE
        if self.small:
            return WHOLE if self._passes(every) else 0
        return sum(self._passes(every, number * every // SLICES) << number for number in range(SLICES))

    def guards_checkpoint(self, every: int, interval: int) -> bool:
        """Whether the ranks must compare all their weights in this step, before a checkpoint that is due in it.

        Checkpoints are due each `interval` global steps, and each weight is compared once in `every`. The result is
        True for the first checkpoint at or after each multiple of `every`. Otherwise a divergence could get into all
        kept checkpoints before it is seen.
        """
        due = self.position // interval * interval
        return due > 0 and self._passes(interval) and due // every > self.previous // interval * interval // every

    def seen(self, digests: Collection[int]) -> Schedule:
        """Returns the schedule after the ranks have exchanged their weight checksums `digests`, and found no mismatch.

        If all checksums cover all weights, a pending comparison of the whole model is done. One becomes due if they
        were not comparable, because the ranks hashed different slices of the weights or used different algorithms.
        """
        kinds = set(map(kind_of, digests))
        if kinds == {0}:
            return self
        owed = len(kinds) > 1 or (self.owed and kinds.pop() & WHOLE != WHOLE)
        return self._replace(owed=owed, by_torch=self.by_torch or any(map(is_by_torch, digests)))

    def _passes(self, period: int, offset: int = 0) -> bool:
        """Whether the last update has reached or jumped over a global step that equals `offset` modulo `period`."""
        return (self.position - offset) // period > (self.previous - offset) // period

"""Decides which checkpoints stay. It does no I/O.

A permanent checkpoint has a file named `keep`, so it survives a full disk and a launch without the flag. The training
waits at a multiple of `--checkpoint-keep-every` while the last permanent one is being written. If a multiple gets no
checkpoint, as in an outage, the next checkpoint stays in its place.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from coxless.savepoints.checkpoints.manifest import Manifest, Saved

KEEP = 3


class Retention(NamedTuple):
    """Which checkpoints a prune spares."""

    keep: int = KEEP
    """The number of the newest ones."""
    period: int | None = None
    """Steps. The first checkpoint from each multiple on is permanent."""
    drifted_at: int | None = None
    """The step from which the replicas differ. The last checkpoint before it stays."""

    def is_multiple(self, step: int) -> bool:
        """Whether the period asks for a checkpoint of this very step."""
        return self.period is not None and step > 0 and step % self.period == 0

    def permanent(self, steps: Iterable[int]) -> set[int]:
        """Those of the steps with a whole checkpoint that the period keeps for good."""
        if self.period is None:
            return set()
        first = {step // self.period: step for step in sorted(steps, reverse=True) if step >= self.period}
        return set(first.values())

    def survivors(self, whole: Sequence[Manifest], permanent: Iterable[int]) -> set[Saved]:
        """Those of these checkpoints that stay. whole: the newest first. permanent: steps."""
        by_step: dict[int, Saved] = {}
        for each in whole:
            by_step.setdefault(each.saved.step, each.saved)
        sound = [saved for step, saved in by_step.items() if step < (self.drifted_at or 0)][:1]
        for_good = [by_step[step] for step in permanent if step in by_step]
        return {*list(by_step.values())[: self.keep], least_diverged(whole), *sound, *for_good}


def least_diverged(whole: Sequence[Manifest]) -> Saved:
    """The first of the checkpoints with the fewest NaNs and infinities."""
    return min(whole, key=lambda each: each.non_finite).saved

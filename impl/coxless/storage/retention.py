"""Decides which checkpoints stay. It does no I/O.

A permanent checkpoint has a file named `keep`, so it survives a full disk and a launch without the flag. The training
waits at a multiple of `--checkpoint-keep-every` while the last permanent one is being written. If a multiple gets no
checkpoint, as in an outage, the next checkpoint stays in its place.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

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

    def survivors[T](self, whole: Mapping[T, int], permanent: Iterable[int] = ()) -> set[T]:
        """Those of these checkpoints that stay, besides the `least_diverged` one.

        whole: their steps, the newest first. permanent: steps.
        """
        by_step = {step: each for each, step in reversed([*whole.items()])}
        steps = sorted(by_step, reverse=True)
        sound = [step for step in steps if step < (self.drifted_at or 0)][:1]
        return {by_step[step] for step in (*steps[: self.keep], *sound, *permanent) if step in by_step}


def least_diverged[T](whole: Iterable[tuple[T, tuple[int, int]]]) -> T:
    """The first of the checkpoints with the fewest NaNs and infinities. It reads no counts beyond a finite one."""
    seen: list[tuple[tuple[int, int], int, T]] = []
    for each, counts in whole:
        seen.append((counts, len(seen), each))
        if not any(counts):
            break
    return min(seen)[2]

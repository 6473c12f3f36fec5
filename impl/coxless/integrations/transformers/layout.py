"""How the samples of an update are spread over ranks and micro-batches, when ranks are missing."""

from __future__ import annotations

from typing import NamedTuple


class Layout(NamedTuple):
    """Each of `size` ranks takes `accumulation` batches of `batch` samples for one update."""

    size: int
    batch: int
    accumulation: int

    @property
    def global_batch(self) -> int:
        """The samples of one update."""
        return self.size * self.batch * self.accumulation


def fitted(full: Layout, size: int) -> Layout:
    """The layout for fewer ranks: the same global batch if they divide it, else the next smaller one.

    A batch never grows, since a larger one may not fit into the device.
    """
    share = full.global_batch // size
    batch = max(each for each in range(1, full.batch + 1) if share % each == 0)
    return Layout(size, batch, share // batch)


def batches_done(batches: int, *, before: Layout, now: Layout, whole: bool, length: int) -> int:
    """Where a rank is in its epoch after a change of layout. It repeats some samples rather than leave any out.

    Args:
        batches: What each rank had taken in this epoch.
        before: The layout in which it did.
        now: The present layout.
        whole: Whether those were all batches of the epoch.
        length: The batches of a rank's epoch in the present layout.
    """
    if whole:
        return length
    updates = -(-batches // before.accumulation)  # the last one of a stream may be incomplete
    return min(updates * before.global_batch // now.global_batch * now.accumulation, length)


def describe(full: Layout, now: Layout) -> str:
    """What changes, for the log."""
    how = f"each accumulates {now.accumulation} batches of {now.batch} instead of {full.accumulation} of {full.batch}"
    if now.global_batch == full.global_batch:
        return (
            f"with {now.size} of {full.size} ranks the global batch stays {full.global_batch} samples: {how}. "
            "Rounding, random numbers and the padding of an epoch's last update differ from a run with all ranks"
        )
    return (
        f"with {now.size} of {full.size} ranks the global batch is {now.global_batch} samples instead of "
        f"{full.global_batch}, which they do not divide: {how}. The number of updates and the learning rates stay, so "
        "the run sees fewer samples, and up to one update's samples of this epoch twice"
    )

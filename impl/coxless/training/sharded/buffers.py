"""Makes the model buffers equal on a replica's data-parallel ranks, each of which updates them by its own samples."""

from collections.abc import Iterable, Mapping

from torch import Tensor

from coxless._internal.trees.checksum import checksum
from coxless.training.sharded.siblings import Siblings
from coxless.training.state.buffers import Snapshot
from coxless.training.state.contents import Contents


class SplitBuffers:
    """Finds the buffers that may differ within this replica, and broadcasts them from its first data-parallel rank."""

    def __init__(self, contents: Contents, siblings: Siblings) -> None:
        self._contents, self._siblings = contents, siblings

    @property
    def _may_differ(self) -> bool:
        return self._siblings.parts > 1 and bool(self._contents.buffers())

    def aligned(self, before: Snapshot | None, pending: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """Return the values that this rank's buffers need, as `Replica.aligned_buffers` says. This is a collective."""
        if not self._may_differ:
            return {}
        if before is not None:
            changed = sorted({*before.changed(), *pending})
            return self.broadcast(self._siblings.gather("the buffers", changed), pending)
        digest, is_whole = checksum(self._contents.buffers(), thorough=True)
        digests = set(self._siblings.gather("the buffers", digest if is_whole else None))
        return self.broadcast([self._contents.buffers()], pending) if len(digests) > 1 or None in digests else {}

    def changed(self, before: Snapshot) -> list[str]:
        """Return the names of the buffers that this rank has changed since `before`, if other ranks need them."""
        return sorted(before.changed()) if self._may_differ else []

    def broadcast(self, changed: Iterable[Iterable[str]], pending: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Broadcast buffers from the first data-parallel rank, and return them; {} on that rank itself.

        All ranks of this replica call it, right after they have all-gathered `changed`: for each rank, the names of the
        buffers to send. `pending` has values that count in place of the model's.
        """
        if not (names := {name for each in changed for name in each}):
            return {}
        own = {name: each for name, each in {**self._contents.buffers(), **pending}.items() if name in names}
        came = self._siblings.of_first_part(own)
        return {name: each.to(own.get(name, each).device) for name, each in came.items() if self._siblings.part}

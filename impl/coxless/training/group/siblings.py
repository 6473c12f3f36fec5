"""The interface to a rank's *siblings*, which hold the other shards of its replica."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar

from torch import Tensor

T = TypeVar("T")


class Alone:
    """A rank without siblings: it holds the whole model. `sharded.siblings.Siblings` is the other case.

    There each method is a collective. Its `place` names it, so that siblings at different ones are noticed.
    """

    is_sharded = False
    index, size = 0, 1
    """This rank's index among the siblings, and their number."""
    part, parts = 0, 1
    """This rank's part of the replica's batch, and their number. Tensor-parallel ranks share one."""
    counts = True
    """Whether this rank speaks for its part in sums."""

    def gather(self, place: str, value: Any = None, *, patient: bool = False) -> list[Any]:
        """Return the value of each sibling. It has to fit into JSON. A `patient` wait has no time limit."""
        return [value]

    def all(self, place: str, flag: bool) -> bool:
        """Return whether the flag is true on all siblings."""
        return all(self.gather(place, flag))

    def decide(self, place: str, function: Callable[[], T]) -> T:
        """Call a function on the first sibling. All get its result, which has to fit into JSON, or CollectiveError."""
        return function()

    def together(self, place: str) -> AbstractContextManager[Callable[[bool], bool]]:
        """Return a context for collectives with other replicas. It raises CollectiveError on all siblings, or on none.

        It gives a function that agrees before the block's end, ahead of what cannot be undone. That takes a flag, and
        returns whether all have it.
        """
        return nullcontext(bool)

    def add_up(self, tensor: Tensor) -> None:
        """All-reduce a tensor in place within this replica. Ranks that have the same rows count once."""

    def leave(self, error: BaseException | None) -> bool:
        """Tell the siblings that this rank ends, and return whether all of them do."""
        return True

    def among(self, index: int, size: int, first: bool) -> tuple[int, int, bool]:
        """Turn a replica's place in a step into this rank's: its part, the number of parts, and whether it is first."""
        return index * self.parts + self.part, size * self.parts, first and self.index == 0

"""The interface to the other ranks of this replica (its *siblings*), which have the other shards of the model."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from torch import Tensor


class Alone:
    """A replica of one rank, which has the whole model. `sharded.siblings.Siblings` subclasses it for a sharded model.

    There the methods are collectives within the replica. Their argument `place` names the call, so that ranks that are
    in different calls are noticed.
    """

    is_sharded = False
    index, size = 0, 1
    """This rank's index in its replica, and the replica's number of ranks."""
    part, parts = 0, 1
    """This rank's data-parallel index in its replica, and the number of those. Tensor-parallel ranks share an index."""
    counts = True
    """Whether this rank contributes to sums. Of the ranks with the same part of the batch, only one does."""

    def gather(self, place: str, value: Any = None, *, patient: bool = False) -> list[Any]:
        """All-gather a JSON value among the ranks of this replica, and return the values in the order of the ranks.

        `place` names the call, and must be the same on all of them. With `patient`, the wait has no time limit.
        """
        return [value]

    def all(self, place: str, flag: bool) -> bool:
        """Return whether `flag` is true on all ranks of this replica. `place` is a name for the call, equal on all."""
        return all(self.gather(place, flag))

    def decide[T](self, place: str, function: Callable[[], T]) -> T:
        """Call `function` on the first rank of this replica, and return its result, a JSON value, on all its ranks.

        If it raises CollectiveError, all of them do. `place` names the call, and must be the same on all of them.
        """
        return function()

    def together(self, place: str) -> AbstractContextManager[Callable[[bool], bool]]:
        """Return a context in which a CollectiveError on one rank of this replica is raised on all its ranks.

        They all wrap their collectives with other replicas in it, with the same `place`, a name for the block.

        They exchange their errors at the block's end. To do so earlier, before an action that cannot be undone, they
        call the yielded `agree(flag)`, which returns whether `flag` is true on all. An error after that is not shared.
        """
        return nullcontext(bool)

    def add_up(self, tensor: Tensor) -> None:
        """Sum a tensor in place over this replica. Tensor-parallel ranks, which have the same samples, count once."""

    def leave(self, error: BaseException | None) -> bool:
        """Tell the other ranks of this replica that this rank ends, and return whether all of them end too.

        `error` is the exception that ends this rank, or None for a normal end.
        """
        return True

    def common_error(self, own: BaseException) -> BaseException:
        """Return the exception that ends this replica, so that all its ranks decide alike what to save at exit.

        That is the CoxlessError, other than CollectiveError, of the lowest rank that exits with one. Otherwise, and in
        a replica of one rank, it is `own`, this rank's exception. Call it after `leave`, which exchanges the errors.
        """
        return own

    def among(self, index: int, size: int, first: bool) -> tuple[int, int, bool]:
        """Convert the replica's data-parallel index, size and `first` flag in a step into those of this rank.

        Args:
            index: This replica's index among the replicas that take part in the step.
            size: The number of those replicas.
            first: Whether this replica is the one that writes logs.

        Returns:
            The index of this rank's part of the global batch, the number of parts, and whether this rank writes logs.
        """
        return index * self.parts + self.part, size * self.parts, first and self.index == 0

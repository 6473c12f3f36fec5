"""What the stores of a job have decided, as far as the properties G1 and G2 need to know it. No rank can read this."""

from collections.abc import Hashable
from typing import NamedTuple

from coxless_model.checker.system import Invariant, State


class History(NamedTuple):
    late: tuple[int, ...] = ()
    """The stores that have decided an iteration although a newer store had a permit."""
    ended: tuple[tuple[int, Hashable], ...] = ()
    """For each iteration that some store has ended with a decision, the record by which it was trained."""
    void: bool = False
    """Whether the run is beyond the move clause."""
    wrong: tuple[tuple[str, str], ...] = ()

    def deciding(self, store: int, fenced: bool, iteration: int, record: Hashable) -> History:
        """The history after `store` has ended the iteration of `record`. `fenced`: a newer store has had a permit."""
        after, fenced = self, fenced and not (self.void and store > 0)
        if fenced and store in self.late:
            after = after._noting("G1", f"store {store} decides a second iteration after a newer store was permitted")
        elif fenced:
            after = after._replace(late=tuple(sorted((*self.late, store))))
        if self.void or iteration == 0:
            return after
        if iteration not in dict(self.ended):
            return after._replace(ended=tuple(sorted((*self.ended, (iteration, record)), key=lambda each: each[0])))
        if dict(self.ended)[iteration] != record:
            return after._noting("G2", f"two groups have trained iteration {iteration}, and both decide its update")
        return after

    def beyond_the_clause(self) -> History:
        return self._replace(void=True, ended=())

    def _noting(self, name: str, what: str) -> History:
        return self._replace(wrong=tuple(sorted({*self.wrong, (name, what)})))


def one_group_goes_on(state: State) -> str | None:
    """Once a newer store has had a permit, an old store decides at most one more iteration.

    For the job's first store this always holds, and for a later one within the move clause (see G2). Otherwise two
    groups both go on, and each takes itself for the job.
    """
    return dict(state.shared.history.wrong).get("G1")


def one_line_of_updates(state: State) -> str | None:
    """Two groups never commit different updates: all stores that end an iteration end the same decision of it.

    So the ranks that are left behind can commit only the update that the new group has trained with them. This holds
    within the move clause: each list of the fence has a member that has followed, and not only a dead one; and no rank
    has to give up its decision for one of an older store, which takes a second move.
    """
    return dict(state.shared.history.wrong).get("G2")


INVARIANTS = (Invariant("G1", one_group_goes_on), Invariant("G2", one_line_of_updates))

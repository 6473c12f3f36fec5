"""Recovery when no rank has the training state: which checkpoint a rank loads, and whether the job has ended."""

from typing import NamedTuple

from coxless.training.machine.state import Freshness, Kind, State


class Ending(NamedTuple):
    """A record of where a training loop, or the whole script, has ended. It is published for ranks that come later."""

    position: int
    """The global step at the end."""
    total: int
    """The `total` argument of the last loop. It is above `position` after an early stop."""
    owner: int
    """The rank that writes the results after the loop."""
    roster: frozenset[int]
    """The ranks that ran the code after the last trainer call, such as a loop or `evaluate`."""

    @property
    def floor(self) -> int:
        """The lowest global step from which the job may resume if it loses its training state after this ending.

        That is the final step. After an early stop it is `total + 1`, so that no checkpoint resumes the stopped loop.
        """
        return self.position if self.position >= self.total else self.total + 1

    def is_owed_by(self, rank: int) -> bool:
        """Return whether `rank`, if restarted after this ending, must still run the script's code after the loop.

        That is true of the ranks that were in the job at its end (`roster`), and of rank 0, which may save the model.
        """
        return rank in self.roster or rank == 0

    def is_left_by_owner(self, state: State) -> bool:
        """Return whether `owner`, the rank that writes files after the loop, has finished its script rather than died.

        This record of the script's end shows that if it has the same global step and `owner` as this rank's `state`.
        """
        return (self.position, self.owner) == (state.position, state.owner)

    def is_final_at(self, position: int, *, final: bool) -> bool:
        """Return whether a checkpoint has the training state with which the job has ended.

        Args:
            position: The checkpoint's global step.
            final: Whether the checkpoint has the exact state at the end of the last trainer call, such as a loop or
                `evaluate`, as from `Journal.at_last_call`.
        """
        return final and position == self.position


def applicable_ending(ending: Ending | None, state: State) -> Ending | None:
    """Return `ending`, the store's record of where the job has ended, if it applies to this rank; else None.

    It does not if this rank's loop has a higher `total` than the loop that ended: the script then trains further.
    """
    return None if ending is None or (state.kind is Kind.LOOP and state.total > ending.total) else ending


def beyond(state: State, ending: Ending | None) -> int:
    """Return the global step that a checkpoint must exceed for this rank to load it.

    That is -1 (any checkpoint), unless the rank has a trained or loaded state that is intact but may be outdated. Then
    it is the step of that state, or one less if `ending`, the record of the job's end, has the same step.
    """
    if state.freshness is not Freshness.STALE:
        return -1
    # A rank that kept its own final state would end the loop again, and elect a second rank to write the results.
    return state.position - (ending is not None and ending.position == state.position)


def calls_ahead(state: State, calls: int) -> int:
    """Return by how many trainer calls (loops, `evaluate`, `once`, `sum`) a checkpoint is ahead of this rank's script.

    `calls` is the number of completed calls that the checkpoint records. A negative result makes the checkpoint
    unusable, since a script cannot go back. With `calls` 0 the result is 0, so any call of the script may load it,
    unless this rank's training state is partly overwritten.
    """
    return calls - state.call if calls or state.freshness is Freshness.TORN else 0

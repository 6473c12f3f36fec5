"""Recovery when no rank holds the state: which checkpoint a rank loads, and whether the job has already ended."""

from typing import NamedTuple

from coxless.training.machine.state import Kind, Replica, State


class Ending(NamedTuple):
    """A record of where a training loop, or the whole script, has ended. It is published for ranks that come later."""

    position: int
    total: int
    """The `total` argument of the last loop. It is above `position` after an early stop."""
    owner: int
    """The rank that writes the results after the loop."""
    roster: frozenset[int]
    """The ranks that ran the code after the last call."""

    @property
    def floor(self) -> int:
        """The lowest global step of a checkpoint with the final weights. After an early stop, no checkpoint has it."""
        return self.position if self.position >= self.total else self.total + 1

    def is_owed_by(self, rank: int) -> bool:
        """Return whether a restart of `rank` must run the code after the loop. Rank 0 always must: it may save."""
        return rank in self.roster or rank == 0

    def is_left_by_owner(self, state: State) -> bool:
        """Whether the first participant that `state` waits for has finished its script, according to this ending.

        The ending must name the same rank (`owner`) at the same global step.
        """
        return (self.position, self.owner) == (state.position, state.owner)

    def is_final_at(self, position: int, *, final: bool) -> bool:
        """Whether a checkpoint holds the final state of the scripts that have ended.

        Args:
            position: The checkpoint's global step.
            final: Whether it is the state right after the last call: see `Journal.at_last_call`.
        """
        return final and position == self.position


def binding(ending: Ending | None, state: State) -> Ending | None:
    """The job's recorded ending if it applies to this rank, else None.

    It does not apply if this rank is in a loop with a higher `total`: the script then continues the training.
    """
    return None if ending is None or (state.kind is Kind.LOOP and state.total > ending.total) else ending


def beyond(state: State, ending: Ending | None) -> int:
    """The global step that a checkpoint must exceed for this rank to load it.

    A rank with a fresh or torn replica accepts any step (-1). One with a stale replica needs a later step than its
    own, or the same step if the job has ended there.
    """
    if state.replica is not Replica.STALE:
        return -1
    # If it kept its own copy of the result, it would end the loop again and elect a second first participant.
    return state.position - (ending is not None and ending.position == state.position)


def calls_ahead(state: State, calls: int) -> int:
    """Return how many trainer calls a checkpoint with `calls` in its journal is ahead of this rank's script.

    A negative result makes the checkpoint unusable, since a script cannot go back.
    """
    return calls - state.call if calls or state.replica is Replica.TORN else 0

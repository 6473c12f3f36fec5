"""Replays the recorded training events of one process on the state machine of `DataParallel`."""

from coxless.training.machine.state import Ballot, Decided, Phase, State
from coxless_traces.conformance.data_parallel.recorded.decisions import Decision
from coxless_traces.conformance.data_parallel.recorded.deferral import DeferringMachine
from coxless_traces.conformance.data_parallel.recorded.entries import DisagreementError, Entry, Start


class Replay:
    """Replays the recorded events of one process on the training state machine, and compares phases and votes."""

    def __init__(self, start: Start) -> None:
        state = State(start.rank, start.waiting, freshness=start.replica, position=start.position)
        self._machine = DeferringMachine(state)
        self._flags: set[str] = set()
        """The votes that the machine has reached in this iteration. After an interrupted call the first one stands."""

    def take(self, entry: Entry, decision: Decision | None) -> None:
        """Feed the next recorded event to the training state machine, and compare the result with the recording.

        `decision` is the crew decision that the event reports, or None. Raises DisagreementError if the state machine
        rejects the event, reaches another phase than the recorded one, or would have voted differently.
        """
        before, event, name = self._machine.state, entry.event, type(entry.event).__name__
        try:
            state = self._machine.take(event)
        except RuntimeError, AssertionError, ValueError:
            raise DisagreementError(f"the training machine cannot take {name} in phase {before.phase.name}") from None
        if state.phase is not entry.phase:
            raise DisagreementError(
                f"{name} leads the training machine from {before.phase.name} to {state.phase.name}, and the recording "
                f"has {entry.phase.name}"
            )
        if isinstance(event, Decided):
            if decision is not None and not entry.advanced and not decision.votes <= self._flags:
                raise DisagreementError(
                    f"the training votes {'/'.join(sorted(self._flags))} on iteration {before.number}, and the crew "
                    f"got {'/'.join(sorted(decision.votes))[:20]} before {decision.place}"
                )
            self._flags.clear()
        if state.phase is Phase.VOTE:
            self._flags.add("o" if state.ballot in (Ballot.UPDATE, Ballot.WORK) else "f" if state.holds else "j")

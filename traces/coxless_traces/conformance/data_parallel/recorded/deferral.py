"""Supports `Deferred` and `Filled`, two training events that only earlier releases recorded.

In those releases `coxless.elastic` used the training state machine, and could send the parameters to a new rank late:
during its next training step.
"""

from typing import NamedTuple

from coxless.training.machine.state import Decided, Done, Event, Phase, Replica, State
from coxless.training.machine.steps import transition
from coxless.training.machine.text import event_of


class Deferred(NamedTuple):
    """Event: the ranks agreed to send the state without its parameters. The receiver keeps it until they follow."""


class Filled(NamedTuple):
    """Event: the deferred parameters have arrived, so the script's objects hold the whole state."""

    position: int


RecordedEvent = Event | Deferred | Filled


def recorded_event(name: str, *words: str) -> RecordedEvent:
    """Parse a recorded event as `event_of` does, but also accept `Deferred` and `Filled`."""
    match name, words:
        case "Deferred", ():
            return Deferred()
        case "Filled", (position,):
            return Filled(int(position))
    return event_of(name, *words)


class DeferringMachine:
    """The training state machine of one process, extended with the old transitions for `Deferred` and `Filled`."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._unfilled = False

    def take(self, event: RecordedEvent) -> State:
        """Apply the event, and return the new state. Raises what `transition` raises."""
        state = self.state
        if isinstance(event, Deferred | Filled):
            if state.phase is not (Phase.SYNC if isinstance(event, Deferred) else Phase.COMPUTE):
                raise RuntimeError(f"the training cannot take {event} in phase {state.phase.name}")
            if isinstance(event, Filled):
                self.state = state._replace(replica=Replica.CURRENT, position=event.position, stopped=False)
            self._unfilled = isinstance(event, Deferred)
        elif self._unfilled and isinstance(event, Done) and state.phase is Phase.SYNC:
            self.state = state._replace(phase=Phase.BEGIN)
        else:
            self.state = transition(state, event)
            self._unfilled &= not isinstance(event, Decided)
        return self.state

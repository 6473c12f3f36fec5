"""Supports `Deferred` and `Filled`, two training events that only earlier releases recorded.

In those releases `coxless.elastic` used the training state machine, and could send the parameters to a new rank late:
during its next training step.
"""

from typing import NamedTuple

from coxless.training.machine.state import Decided, Done, Event, Freshness, Phase, State
from coxless.training.machine.steps import transition
from coxless.training.machine.text import event_of


class Deferred(NamedTuple):
    """An event in recordings of earlier releases: a joining rank gets the training state now, its parameters later.

    The rank keeps that state aside until the parameters arrive.
    """


class Filled(NamedTuple):
    """An event in recordings of earlier releases: a joining rank has received the parameters that were sent late."""

    position: int


RecordedEvent = Event | Deferred | Filled


def recorded_event(name: str, *words: str) -> RecordedEvent:
    """Parse an event of the training state machine from a recording, given its class name and its fields as text.

    Also accepts `Deferred` and `Filled`, two events that only earlier releases recorded.
    """
    match name, words:
        case "Deferred", ():
            return Deferred()
        case "Filled", (position,):
            return Filled(int(position))
    return event_of(name, *words)


class DeferringMachine:
    """The training state machine of one process, extended so that it can replay recordings of earlier releases.

    Those releases could send a joining rank its parameters late, and recorded two more events for that.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self._unfilled = False

    def take(self, event: RecordedEvent) -> State:
        """Apply a recorded event, and return the new state. Raises RuntimeError if the event is illegal right now."""
        state = self.state
        if isinstance(event, Deferred | Filled):
            if state.phase is not (Phase.SYNC if isinstance(event, Deferred) else Phase.COMPUTE):
                raise RuntimeError(f"the training cannot take {event} in phase {state.phase.name}")
            if isinstance(event, Filled):
                self.state = state._replace(freshness=Freshness.CURRENT, position=event.position, stopped=False)
            self._unfilled = isinstance(event, Deferred)
        elif self._unfilled and isinstance(event, Done) and state.phase is Phase.SYNC:
            self.state = state._replace(phase=Phase.BEGIN)
        else:
            self.state = transition(state, event)
            self._unfilled &= not isinstance(event, Decided)
        return self.state

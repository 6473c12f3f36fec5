"""Checks that a process applies each committed update once, and rolls back each aborted training step (*attempt*).

The check uses the recorded optimizer steps and crew decisions, and is independent of the training state machine.
"""

from enum import Enum

from coxless.training.machine import state as events
from coxless.training.machine.state import Freshness, Phase
from coxless_traces.conformance.data_parallel.recorded.decisions import Decision
from coxless_traces.conformance.data_parallel.recorded.deferral import Deferred, Filled
from coxless_traces.conformance.data_parallel.recorded.entries import DisagreementError, Entry, Start
from coxless_traces.conformance.data_parallel.recorded.history import History, Iteration, Update

_OF_THE_SCRIPT = {Phase.SCRIPT, Phase.COMPUTE, Phase.SETTLED, Phase.APPLIED, Phase.WORK, Phase.EXITED}
"""The phases in which the user's code runs, and may use its optimizer."""
_MOVES = (events.Applied, events.Loaded, Filled, events.Skipped)


class _Attempt(Enum):
    NONE = "there is no attempt"
    OPEN = "an attempt is neither applied nor rolled back"
    VOTED = "an attempt waits for its decision"
    COMMITTED = "a committed update is not applied"
    ABORTED = "an aborted attempt is not rolled back"


class Ledger:
    """Checks that one recorded process applies each committed training step once, and rolls back each aborted one.

    It also adds the process's updates to the history that all processes of the run share.
    """

    def __init__(self, start: Start, history: History) -> None:
        self._start, self._history = start, history
        self._phase, self._attempt = Phase.SCRIPT, _Attempt.NONE
        self._position = start.position
        """The replica's observed position, as opposed to the one that the events claim."""
        self._torn = start.replica is Freshness.TORN
        self._unfilled = False
        """Whether the process still waits for parameters that are sent late (see `Deferred`)."""
        self._reduced: Entry | None = None
        """The `Reduced` event of the last attempt that got as far as reducing its gradients."""
        self._first = -1
        self._group: set[int] = set()
        self._worked = False
        """Whether the process has finished a call's work, such as an evaluation, in the current iteration."""
        self._iteration: Iteration | None = None
        """The current iteration, if the rank file has it."""

    def take(self, entry: Entry, decision: Decision | None) -> None:
        """Check the process's next recorded event, and update the status of its current training step.

        `decision` is the crew decision that the event reports, or None. Raises DisagreementError if the event is wrong
        at this point, such as an update that was never committed.
        """
        event, name = entry.event, type(entry.event).__name__
        began_at = self._position
        self._observe(entry)
        if self._attempt is _Attempt.COMMITTED and not isinstance(event, events.Applied | events.Raised):
            raise self._error(f"it goes on with {name}")
        match event:
            case events.Began():
                self._expect("an attempt begins", _Attempt.NONE)
                if self._torn and not self._unfilled:
                    raise DisagreementError(f"position {self._position}: an attempt begins on a torn replica")
                self._attempt = _Attempt.OPEN
            case events.Reduced():
                self._expect("gradients are reduced", _Attempt.OPEN)
                if self._unfilled:
                    raise self._error("it votes before the deferred parameters have come")
                self._attempt, self._reduced = _Attempt.ABORTED if self._torn else _Attempt.VOTED, entry
            case events.Failed() if self._phase is Phase.REDUCE:
                self._attempt = _Attempt.ABORTED
            case events.Refused() if self._attempt is _Attempt.VOTED:
                self._attempt = _Attempt.ABORTED
            case events.Decided():
                self._decided(entry, event, decision)
            case events.Applied():
                self._applied(entry, began_at)
            case events.Done() if self._phase is Phase.ROLL_BACK:
                self._expect("it rolls back", _Attempt.OPEN, _Attempt.ABORTED)
                if entry.restored != 1:
                    raise self._error(f"the snapshot is restored {entry.restored} times")
                self._attempt = _Attempt.NONE
            case events.Done() if self._phase is Phase.WORK:
                self._worked = True
            case events.Left(by_error=False):  # a `break` rolls nothing back
                self._expect("the loop ends", _Attempt.NONE, _Attempt.OPEN, _Attempt.ABORTED)
                self._attempt = _Attempt.NONE
            case events.Raised() if self._attempt is _Attempt.COMMITTED or self._phase is Phase.ROLL_BACK:
                self._attempt, self._torn = _Attempt.NONE, True
            case events.Loading() | events.Behind():
                self._torn = True
            case events.Loaded():
                self._torn = False
                if self._iteration is not None and self._phase is not Phase.SYNC:
                    self._iteration.loaded |= event.holds
            case Deferred():
                self._unfilled = True
            case Filled():
                if not self._unfilled:
                    raise self._error("parameters come that were not deferred")
                self._torn = self._unfilled = False
            case events.Met():
                self._expect("the ranks meet", _Attempt.NONE, _Attempt.OPEN)
                self._met(event)
        if isinstance(event, _MOVES) and event.position != self._position:
            raise DisagreementError(f"{name} has position {event.position}, and the replica is at {self._position}")
        if entry.phase is Phase.SCRIPT:
            self._expect("the call ends", _Attempt.NONE, _Attempt.VOTED)
        self._phase = entry.phase

    def _observe(self, entry: Entry) -> None:
        """Check that only a committed update, the user's code or a load has changed the model before this event.

        Raises DisagreementError otherwise. Also updates the training progress that is tracked for the process.
        """
        if entry.restored and self._phase not in (Phase.ROLL_BACK, Phase.COMPUTE):  # an epoch may begin with that
            raise DisagreementError(f"position {self._position}: the snapshot is restored in phase {self._phase.name}")
        if self._attempt is not _Attempt.COMMITTED:
            if entry.stepped and self._phase not in _OF_THE_SCRIPT:
                raise self._error(f"the optimizer makes a step in phase {self._phase.name}")
            comes = self._torn or self._phase is Phase.SKIP or isinstance(entry.event, Filled)
            if entry.position is not None and not comes:
                raise self._error(f"the replica moves to position {entry.position} in phase {self._phase.name}")
        if entry.position is not None:
            self._position = entry.position

    def _met(self, event: events.Met) -> None:
        self._group = {row.rank for row in event.rows}
        self._first = min((row.since, row.rank) for row in event.rows)[1]
        if self._iteration is not None:
            self._iteration.met.add(self._start.rank)
            self._iteration.holders_met |= {row.rank for row in event.rows if row.freshness == Freshness.CURRENT}

    def _decided(self, entry: Entry, event: events.Decided, decision: Decision | None) -> None:
        """Mark the pending training step as committed or aborted, and add the new iteration to the run's history.

        `event` is the crew's decision as the training code saw it. `decision` is the same decision from the protocol's
        recording. If that recording lacks it, `decision` is None and the history stays unchanged.
        """
        voted, worked, self._worked = self._attempt is _Attempt.VOTED, self._worked, False
        self._unfilled = False
        if decision is not None and not entry.advanced and "o" in decision.votes and not (voted or worked):
            raise self._error(f"the crew gets a yes before {decision.place}")
        if voted:
            assert self._reduced is not None and isinstance(self._reduced.event, events.Reduced)
            witnessed = not self._reduced.event.early or self._first in event.stayed
            all_voted = not self._reduced.event.unanimous or self._group <= event.stayed
            counts = event.committed and not event.rejoined and witnessed and all_voted
            self._attempt = _Attempt.COMMITTED if counts else _Attempt.ABORTED
        before, self._iteration = self._iteration, None
        if decision is not None:
            self._iteration = self._history.iteration(decision.record, orphaned=not event.holders)
            if before is not None and not event.rejoined and (voted or not entry.advanced):
                self._history.follows(self._iteration, before, self._attempt is _Attempt.COMMITTED, entry)

    def _applied(self, entry: Entry, began_at: int) -> None:
        if self._attempt is not _Attempt.COMMITTED:
            raise DisagreementError(f"position {began_at}: an update is applied, and no decision has committed one")
        assert self._reduced is not None
        due = 0 if self._reduced.void else 1
        allowed = {0, due} if self._start.scaler else {due}  # a GradScaler leaves out the step after an overflow
        steps = entry.stepped or (0,)
        if not {*steps} <= allowed or (entry.stepped and len(steps) != self._start.optimizers):
            told = ", ".join(map(str, steps[:10]))
            raise DisagreementError(f"position {began_at}: the optimizer makes {told} steps for one update, not {due}")
        if self._position != began_at + self._reduced.positions:
            raise DisagreementError(
                f"an update leads from position {began_at} to {self._position}, not to "
                f"{began_at + self._reduced.positions}"
            )
        self._attempt = _Attempt.NONE
        if self._iteration is not None:
            self._history.applied(self._iteration, Update(began_at, self._position, steps), entry)

    def _expect(self, what: str, *attempts: _Attempt) -> None:
        if self._attempt not in attempts:
            raise self._error(what)

    def _error(self, what: str) -> DisagreementError:
        return DisagreementError(f"position {self._position}: {what} while {self._attempt.value}")

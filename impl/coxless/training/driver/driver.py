"""The driver of the training machine: it performs the effect of each phase, and decides nothing."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Generator
from typing import Any

import torch

from coxless._internal.introspection.bytecode import is_unwinding
from coxless.errors import (
    CollectiveError,
    CoxlessError,
    CrewEndedError,
    IterationTimeoutError,
    StoreUnreachableError,
)
from coxless.protocol.variables import variable
from coxless.runtime.config import REJOIN_TIMEOUT
from coxless.training.data.generators import Generators
from coxless.training.driver import crew_effects, recovery, step_effects
from coxless.training.driver.attempt import Attempt
from coxless.training.driver.context import CALLS, FLUSH, Context
from coxless.training.driver.journal import scalars
from coxless.training.driver.recorded_events import RecordedEvents
from coxless.training.machine import state as machine
from coxless.training.machine.state import Ballot, Event, Kind, Need, Phase, Waiting
from coxless.training.machine.steps import may_checkpoint
from coxless.training.restart.termination import Terminated
from coxless.training.step import Step

logger = logging.getLogger(__name__)

INTERRUPTED_FLUSH = 0.3
"""How long (s) an error or Ctrl-C waits for keys to be deleted, should the store not answer."""
_UNREACHABLE = (IterationTimeoutError, StoreUnreachableError, CrewEndedError)
_EFFECTS: dict[Phase, Callable[[Context], Event]] = {
    Phase.VOTE: crew_effects.vote,
    Phase.RESTORE: recovery.restore,
    Phase.RENDEZVOUS: crew_effects.meet,
    Phase.WAIT: crew_effects.wait,
    Phase.CATCH_UP: recovery.catch_up,
    Phase.SKIP: recovery.skip,
    Phase.SYNC: crew_effects.sync,
    Phase.BEGIN: step_effects.begin,
    Phase.REDUCE: step_effects.reduce,
    Phase.APPLY: step_effects.apply,
    Phase.APPLIED: step_effects.applied,
    Phase.ROLL_BACK: step_effects.roll_back,
    Phase.WORK: step_effects.work,
    Phase.COMPLETE: step_effects.complete,
    Phase.FAIL: recovery.fail,
}
"""What the driver does in each phase. In any other, the front end gets control."""


class Driver(Context):
    """Runs one rank's machine. A front end reports what the script does, and gets control back when it may go on."""

    _loop: object = None  # the one that the script is in

    def turns(self, total: int, token: object) -> Generator[Step | None, None, None]:
        """Yields each attempt of a loop, and None after each decision on one. token: for `leave`."""
        self._begin_call()
        self._loop, phase = token, self._run(machine.Called(Kind.LOOP, total))
        while phase is not Phase.SCRIPT:
            assert self.attempt is not None
            self.own_steps.watch(first=phase is Phase.COMPUTE and not self.trained)
            try:
                yield self.attempt.step if phase is Phase.COMPUTE else None
            except GeneratorExit:
                if self._loop is token:
                    self.leave(token, by_error=not self.broke and is_unwinding())
                    self.settle()
                raise
            if self._loop is not token:
                raise RuntimeError("steps() was called again while this call of it went on")
            if self.broke:  # the script goes on with the same iterator
                self.broke = False
                self.termination.watch()
            self.own_steps.release()
            try:
                self.own_steps.check()
            except RuntimeError:
                self.settle(by_error=True)
                raise
            phase = self._run(machine.Continued(self.attempt.reach))
        self._loop = None

    def leave(self, token: object, by_error: bool) -> None:
        """A `for` has left this loop. Without an error the script may still go on with the same iterator."""
        if self._loop is token and by_error:
            self.settle(by_error=True)
        elif self._loop is token and not self.broke:
            if self.attempt is not None and self.machine.phase is Phase.COMPUTE:
                self.attempt.pending_buffers.take()
            self.save_at_break()
            self.broke = True
            self.own_steps.release()
            self.termination.ignore()
            self.result = scalars(self.state.values.state_dict())
            self.keep_final()

    def settle(self, *, by_error: bool = False) -> None:
        """End a loop that the script has left, and whatever an interrupt has left half done."""
        self._loop = None
        self.own_steps.release()
        if self.machine.phase in (Phase.COMPUTE, Phase.SETTLED):
            if by_error and not self.broke:
                self._note_half_an_update()
            reach = 0 if self.attempt is None else self.attempt.collectives
            self._run(machine.Left(by_error and not self.broke, reach))
        elif self.machine.phase in _EFFECTS:
            self._run(machine.Raised())
        self.broke = False

    def in_body(self) -> Attempt | None:
        """The attempt whose loop body runs now."""
        if self.broke:
            self.settle()
        if self.machine.phase is Phase.SETTLED:
            raise RuntimeError("the ranks exchange nothing between two attempts: call this in the body of the loop")
        return self.attempt if self.machine.phase is Phase.COMPUTE else None

    def place(self) -> tuple[int, int, bool]:
        """Index, size, and whether this rank is the first: in the attempt, or at the end of the last call."""
        if self.attempt is not None and self.machine.phase in (Phase.COMPUTE, Phase.APPLIED, Phase.SETTLED):
            return self.attempt.place
        now = self.machine
        if not now.roster:
            raise RuntimeError("there is no first participant before the first loop: use once()")
        ranks = [*sorted(now.roster), *{now.rank} - now.roster]
        return ranks.index(now.rank), len(ranks), now.owner == now.rank

    def together(self, kind: Kind, work: Callable[[], Any]) -> Any:
        """Do some work with any participants, and return its result; in a loop body None if there are none."""
        if (attempt := self.in_body()) is not None:
            result = attempt.between_passes(CALLS[kind], work)
            self.seed(attempt.collectives)  # the ranks have drawn different amounts
            return result
        self._begin_call()
        self.work = work
        self._run(machine.Called(kind))
        return self.result

    def suspend(self, error: CollectiveError, need: Need, reach: int) -> None:
        """Advance the crew until the attempt is resumed or given up."""
        self._note_failure(error)
        self._run(machine.Suspended(need, reach))

    def close(self, error: BaseException | None) -> None:
        """The script leaves the crew: wait until all have come through theirs, or else save what would be lost."""
        clean = False
        try:
            self.settle(by_error=True)  # within a loop body this rank leaves, and decides nothing
            if error is None and not self._advanced_outside():
                self.publish_result()
                self._run(machine.Called(Kind.CLOSE))
            elif isinstance(error, Exception):
                self.rescue(error)
            clean = error is None
        finally:
            self.participants.part(self.crew.iteration, flush=FLUSH if error is None else INTERRUPTED_FLUSH)
            self.storage.close(clean=clean)

    def waiting(self) -> Waiting:
        """Where this rank waits for one that is being restarted."""
        if not (self.rejoin_timeout and hasattr(self.crew, "await_return")):
            return Waiting.NEVER
        if variable(REJOIN_TIMEOUT, os.environ) is None:  # nobody has promised a restart
            return Waiting.IN_COLLECTIVES
        return Waiting.ALWAYS if self.policy.keeps_ranks else Waiting.BETWEEN_CALLS

    def _begin_call(self) -> None:
        self.settle(by_error=True)  # a loop that is still open has given up its attempt
        if self._advanced_outside():
            raise RuntimeError(f"iteration {self.machine.number} is over: was the crew advanced outside of steps()?")
        if self.machine.rank >= 0:
            return
        self.storage.set_up.end()
        crew: Any = self.crew
        rank = crew.rank if crew.iteration is None else crew.iteration.participants[crew.iteration.index].rank
        waiting = self.waiting()
        self.machine = self.machine._replace(rank=rank, waiting=waiting)
        if hasattr(crew, "member"):  # a rank of a crew of hosts is none, and has no rank file with these decisions
            self.recorded_events = RecordedEvents(self, self.recorded_steps)
        if waiting is Waiting.ALWAYS:
            self.unmet = frozenset(range(crew.world.world_size))
        if self.policy.seeds:
            self.generators = Generators(self.state.parameters()[0].device)
            if self.state.seed is None:
                self.state.seed = torch.initial_seed()
        if hasattr(crew, "before_leave"):
            crew.before_leave(self.close)

    def _note_half_an_update(self) -> None:
        """An error has ended code that follows an update. What it was to change, such as a moving average, is torn."""
        own = self.policy.keeps_ranks + (self.state.scaler is not None)  # the data cursor and the scaler
        changes = len(self.state.registered) > own or self.state.values.state_dict()
        if changes and not self.machine.dirty:
            logger.warning(
                "position %d: the code after the update has not ended, so this state is lost", self.state.position
            )
            self.feed(machine.Loading())

    def _advanced_outside(self) -> bool:
        return self.machine.ballot is Ballot.UNUSED and self.crew.iteration.number != self.machine.number

    def _run(self, event: Event) -> Phase:
        """Perform effects until the script's code is due."""
        self.feed(event)
        if isinstance(event, machine.Called) and event.kind is Kind.LOOP:
            self.termination.watch()
        while effect := _EFFECTS.get(self.machine.phase):
            try:
                try:
                    self.feed(effect(self))
                except CollectiveError as error:
                    self._note_failure(error)
                    self.feed(machine.Failed())
            except BaseException as error:
                if not self._goes_on_after(error):
                    raise
        if self.machine.kind is None:
            self.termination.ignore()
        return self.machine.phase

    def _goes_on_after(self, error: BaseException) -> bool:
        before = self.machine
        if before.phase is Phase.APPLIED:
            self._note_half_an_update()
        if isinstance(error, Terminated):
            logger.warning("SIGTERM: this rank leaves at position %d", self.state.position)
            if may_checkpoint(before):  # the others may leave, too; it is written while the process ends
                self.storage.save(self.checkpoint, wait=False)
            else:
                self.rescue()
        elif before.kind is Kind.CLOSE and isinstance(error, CoxlessError):
            self.rescue(None if isinstance(error, _UNREACHABLE) else error)  # after those the script ends with 0
        self.feed(machine.Raised(unreachable=isinstance(error, _UNREACHABLE)))
        if self.machine.phase in (Phase.COMPLETE, Phase.EXITED):
            logger.warning("all %d updates are made, and this rank ends without the others: %s", before.position, error)
            if may_checkpoint(before) and before.kind is Kind.LOOP:
                self.storage.save(self.checkpoint)
            return True
        if self.machine.phase is Phase.ROLL_BACK:
            self._run(step_effects.roll_back(self))
        if self.machine.kind is None:
            self.termination.ignore()
        if before.phase is not Phase.VOTE:  # a vote that was stopped leaves the group as it is, as the others do
            self.participants.part(self.crew.iteration, flush=INTERRUPTED_FLUSH)
        return False

    def _note_failure(self, error: CollectiveError) -> None:
        iteration = self.crew.iteration
        reason = f"{error} (after {time.monotonic() - self.since:.1f} s)"
        self.budget.failed_here(self.state.position, iteration, reason)
        if self.health is not None:
            self.health.failed(error)
        self.tell("failed", reason=str(error))

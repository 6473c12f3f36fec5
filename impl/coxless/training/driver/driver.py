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
"""The longest wait, in seconds, after an error or Ctrl-C for the process group's store keys to be deleted."""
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
"""The function that performs each phase. In any other phase, the user's script runs."""


class Driver(Context):
    """Runs one rank's training machine. `DataParallel` reports what the script does, and this performs the effects."""

    _loop: object = None  # the token of the loop that the script is in

    def turns(self, total: int, token: object) -> Generator[Step | None, None, None]:
        """Runs a loop up to global step `total`. Yields a `Step` for each attempt, and None once that is decided.

        `token` identifies this loop in `leave`.
        """
        self._begin_call()
        self._loop, phase = token, self._run(machine.Called(Kind.LOOP, total))
        while phase is not Phase.SCRIPT:
            assert self.attempt is not None
            self.body_guard.watch(first=phase is Phase.COMPUTE and not self.trained)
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
                self.termination.install()
            self.body_guard.release()
            try:
                self.body_guard.check()
            except RuntimeError:
                self.settle(by_error=True)
                raise
            phase = self._run(machine.Continued(self.attempt.reach))
        self._loop = None

    def leave(self, token: object, by_error: bool) -> None:
        """Handle the exit of a `for` from the loop `token`.

        After a `break`, the script may still reuse its iterator.
        """
        if self._loop is token and by_error:
            self.settle(by_error=True)
        elif self._loop is token and not self.broke:
            if self.attempt is not None and self.machine.phase is Phase.COMPUTE:
                self.attempt.pending_buffers.take()
            self.save_at_break()
            self.broke = True
            self.body_guard.release()
            self.termination.uninstall()
            self.result = scalars(self.state.values.state_dict())
            self.keep_final()

    def settle(self, *, by_error: bool = False) -> None:
        """Tell the machine that the script has left its loop, or that an interrupt has cut an effect short."""
        self._loop = None
        self.body_guard.release()
        if self.machine.phase in (Phase.COMPUTE, Phase.SETTLED):
            if by_error and not self.broke:
                self._note_half_an_update()
            reach = 0 if self.attempt is None else self.attempt.collectives
            self._run(machine.Left(by_error and not self.broke, reach))
        elif self.machine.phase in _EFFECTS:
            self._run(machine.Raised())
        self.broke = False

    def in_body(self) -> Attempt | None:
        """Return the attempt whose loop body is running; None outside a loop. Raises RuntimeError between attempts."""
        if self.broke:
            self.settle()
        if self.machine.phase is Phase.SETTLED:
            raise RuntimeError("the ranks exchange nothing between two attempts: call this in the body of the loop")
        return self.attempt if self.machine.phase is Phase.COMPUTE else None

    def place(self) -> tuple[int, int, bool]:
        """Return this rank's index, the number of ranks, and whether it writes logs: in this step, or the last call."""
        if self.attempt is not None and self.machine.phase in (Phase.COMPUTE, Phase.APPLIED, Phase.SETTLED):
            return self.attempt.place
        now = self.machine
        if not now.roster:
            raise RuntimeError("there is no first participant before the first loop: use once()")
        ranks = [*sorted(now.roster), *{now.rank} - now.roster]
        return self.siblings.among(ranks.index(now.rank), len(ranks), now.owner == now.rank)

    def together(self, kind: Kind, work: Callable[[], Any]) -> Any:
        """Run `work` on all ranks as a trainer call, retry it on the survivors of a failure, and return its result.

        In a loop body, the result is None if it fails for good.
        """
        if (attempt := self.in_body()) is not None:
            result = attempt.between_passes(CALLS[kind], work)
            self.seed(attempt.collectives)  # the ranks have drawn different amounts of random numbers
            return result
        self._begin_call()
        self.work = work
        self._run(machine.Called(kind))
        return self.result

    def suspend(self, error: CollectiveError, need: Need, reach: int) -> None:
        """Block after a collective in the loop body has failed, until it is retried or given up.

        `need` says which ranks the retry needs, and `reach` is the collective's index among those of the body.
        """
        self._note_failure(error)
        self._run(machine.Suspended(need, reach))

    def close(self, error: BaseException | None) -> None:
        """Shut down as the script leaves the crew: wait for the other ranks to end, or save the state on an error."""
        clean = False
        try:
            self.settle(by_error=True)  # inside a loop body only this rank leaves: it is no `break`
            if error is None and not self._advanced_outside():
                self.publish_result()
                self._run(machine.Called(Kind.CLOSE))
            elif isinstance(error, Exception) and self.siblings.leave(error):  # one shard alone is of no use
                self.rescue(error)
            clean = error is None
        finally:
            self.siblings.leave(error)
            self.participants.part(self.crew.iteration, flush=FLUSH if error is None else INTERRUPTED_FLUSH)
            self.storage.close(clean=clean)

    def waiting(self) -> Waiting:
        """Return at which points this rank waits for the restart of a dead rank, given the launcher's settings."""
        if not (self.rejoin_timeout and hasattr(self.crew, "await_return")):
            return Waiting.NEVER
        if variable(REJOIN_TIMEOUT, os.environ) is None:  # no launcher restarts ranks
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
        if hasattr(crew, "member"):  # not in a crew of hosts, whose recordings lack these decisions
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
        """Mark the state as torn after an error in the code that follows an update, such as that of an EMA."""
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
        """Feed `event` to the machine, perform effects until the script has to run, and return that phase."""
        self.state.reshard()
        self.feed(event)
        if isinstance(event, machine.Called) and event.kind is Kind.LOOP:
            self.termination.install()
        while effect := _EFFECTS.get((before := self.machine).phase):
            try:
                try:
                    if isinstance(event, machine.Called):  # or a sibling at another call would be waited for in vain
                        kind, event = event.kind, machine.Done()
                        place = f"{CALLS[kind]} after position {before.position}"
                        self.siblings.gather(place, patient=kind is Kind.CLOSE)
                    self.feed(effect(self))
                except CollectiveError as error:
                    self._note_failure(error)
                    self._tear_if_uneven(before)
                    self.feed(machine.Failed())
            except BaseException as error:
                if not self._goes_on_after(error):
                    raise
        if self.machine.kind is None:
            self.termination.uninstall()
        return self.machine.phase

    def _tear_if_uneven(self, before: machine.State) -> None:
        """Mark this replica's state as unusable if a failed transfer has reached only some of its shards.

        `before` is this rank's state machine as it was when the transfer began.
        """
        if before.phase in (Phase.SYNC, Phase.CATCH_UP):
            now = self.machine
            said = self.siblings.gather("a failed transfer", [now.replica, now.position, now.call, self.state.stamp])
            if said.count(said[0]) < len(said):
                self.machine = before
                self.feed(machine.Loading())

    def _goes_on_after(self, error: BaseException) -> bool:
        """Clean up after an exception in an effect. Return True to suppress it, since the training is complete."""
        before = self.machine
        if before.phase is Phase.APPLIED:
            self._note_half_an_update()
        if isinstance(error, Terminated):
            logger.warning("SIGTERM: this rank leaves at position %d", self.state.position)
            is_together = self.siblings.leave(error)
            if is_together and may_checkpoint(before):  # the others may leave, too; it is written while this one ends
                self.storage.save_at_sigterm(self.checkpoint)
            elif is_together:
                self.rescue()
        elif before.kind is Kind.CLOSE and isinstance(error, CoxlessError):
            self.rescue(None if isinstance(error, _UNREACHABLE) else error)  # after those, the script exits with 0
        self.feed(machine.Raised(unreachable=isinstance(error, _UNREACHABLE)))
        if self.machine.phase in (Phase.COMPLETE, Phase.EXITED):
            logger.warning("all %d updates are made, and this rank ends without the others: %s", before.position, error)
            if may_checkpoint(before) and before.kind is Kind.LOOP:
                self.storage.save(self.checkpoint)
            return True
        if self.machine.phase is Phase.ROLL_BACK:
            self._run(step_effects.roll_back(self))
        if self.machine.kind is None:
            self.termination.uninstall()
        if before.phase is not Phase.VOTE:  # an interrupted vote keeps the process group, as the other ranks do
            self.participants.part(self.crew.iteration, flush=INTERRUPTED_FLUSH)
        return False

    def _note_failure(self, error: CollectiveError) -> None:
        iteration = self.crew.iteration
        reason = f"{error} (after {time.monotonic() - self.since:.1f} s)"
        self.budget.failed_here(self.state.position, iteration, reason)
        if self.health is not None:
            self.health.failed(error)
        self.tell("failed", reason=str(error))

"""The driver of the training machine: it performs the effect of each phase, and decides nothing."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, NoReturn

from coxless.errors import (
    CollectiveError,
    CoxlessError,
    CrewEndedError,
    DivergedError,
    IterationTimeoutError,
    NoProgressError,
    StateLostError,
    StateMismatchError,
    StoreUnreachableError,
    TrainingFinishedError,
    UnfinishedJobError,
)
from coxless.events import happened
from coxless.runtime.config import REJOIN_TIMEOUT, duration_from_env
from coxless.training.data.generators import Generators
from coxless.training.driver.attempt import Attempt, OnError, incomplete_sum
from coxless.training.driver.journal import Entry, FinalState, Journal
from coxless.training.driver.loop import is_unwinding
from coxless.training.driver.participants import Participants, Transport
from coxless.training.driver.progress import Ending, Progress
from coxless.training.driver.retry_budget import RetryBudget
from coxless.training.driver.storage import Storage
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.machine import rendezvous
from coxless.training.machine import state as machine
from coxless.training.machine.state import Ballot, Event, Failure, Kind, Need, Phase, Plan, Replica, Waiting
from coxless.training.machine.steps import counts, may_save, transition
from coxless.training.requirements import OwnSteps
from coxless.training.restart.termination import Terminated, Termination
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.several import drop_gradients
from coxless.training.state.training_state import TrainingState
from coxless.training.state.values import Values
from coxless.training.step import Observer, Step

logger = logging.getLogger(__name__)

REJOIN_PATIENCE = timedelta(minutes=1)
"""How long a sum waits for a missing rank, where no launcher says it."""
FLUSH, INTERRUPTED_FLUSH = 1.0, 0.3
"""How long (s) the end of a call waits for keys to be deleted, should the store not answer; and Ctrl-C."""
_UNREACHABLE = (IterationTimeoutError, StoreUnreachableError, CrewEndedError)
_NOT_FINITE = "the gradients are NaN or infinite. Lower the learning rate, or look for a bad sample"
_EMPTY = (
    "no rank has a gradient for its samples. If they do not fit into memory while ranks are missing, use "
    "micro_batches() or --min-ranks; to skip a batch on purpose, set step.weight = 0"
)


class Policy(NamedTuple):
    """What a front end chooses: see the arguments of `DataParallel`."""

    max_attempts: int
    compare_every: int
    start_over_until: float
    """Without a holder or a checkpoint, the job begins again if it had not come beyond this position."""
    on_error: OnError
    check_finite: bool
    seeds: bool
    keeps_ranks: bool = False
    """The participants always wait for a rank that is being restarted, and repeat no committed attempt."""


class Driver:
    """Runs one rank's machine. A front end reports what the script does, and gets control back when it may go on."""

    def __init__(
        self,
        crew: CrewLike,
        state: TrainingState,
        transport: Transport,
        policy: Policy,
        storage: Storage,
        own_steps: OwnSteps,
        observer: Observer,
    ) -> None:
        self.crew, self.state, self.policy = crew, state, policy
        self._storage, self._own_steps, self._observer = storage, own_steps, observer
        self._termination = Termination()
        self.participants = Participants(crew, state, transport, observer, self._termination.or_trouble(crew.trouble))
        self.snapshot = StepSnapshot(state)
        self.journal = Journal()
        self.attempt: Attempt | None = None
        """The latest one."""
        self.sums = False
        """The loop bodies sum numbers of their own, which depend on the average before them."""
        self.machine = machine.State(rank=-1)
        self._rejoin_timeout = duration_from_env(REJOIN_TIMEOUT, REJOIN_PATIENCE, zero=True)
        self._budget = RetryBudget(policy.max_attempts, transport.timeout)
        self._progress = Progress(crew)
        self._generators: Generators | None = None
        self._iteration: IterationLike | None = None  # the one that the machine knows
        self._loop: object = None  # the loop that the script is in
        self._broke = False  # a `for` has left it, and somebody holds its iterator
        self._parcel: dict[str, Any] | None = None  # of an attempt that others have suspended
        self._work: Callable[[], Any] = type(None)
        self._result: Any = None
        self._trained = False  # this rank has applied an update
        self._tuned_at = -1  # the last position at which a failed attempt had changed a hyperparameter
        self._warned: set[str] = set()
        self._since = 0.0  # when the last effect or the loop body began

    def serve(self, values: Values, *, start_over_until: float) -> None:
        """Prepare for a front end whose script has these values, and counts on a fixed set of ranks."""
        self.state.values, self.policy = (
            values,
            self.policy._replace(start_over_until=start_over_until, keeps_ranks=True),
        )
        self.snapshot = StepSnapshot(self.state)

    # -- what the script does

    def turns(self, total: int, token: object) -> Generator[Step | None, None, None]:
        """Yields each attempt of a loop, and None after each decision on one. token: for `leave`."""
        self._begin_call()
        self._loop, phase = token, self._run(machine.Called(Kind.LOOP, total))
        while phase is not Phase.SCRIPT:
            assert self.attempt is not None
            self._own_steps.watch(first=phase is Phase.COMPUTE and not self._trained)
            try:
                yield self.attempt.step if phase is Phase.COMPUTE else None
            except GeneratorExit:
                if self._loop is token:
                    self.settle(by_error=not self._broke and is_unwinding())
                raise
            if self._loop is not token:
                raise RuntimeError("steps() was called again while this call of it went on")
            if self._broke:  # the script goes on with the same iterator
                self._broke = False
                self._termination.watch()
            self._own_steps.release()
            try:
                self._own_steps.check()
            except RuntimeError:
                self.settle(by_error=True)
                raise
            phase = self._run(machine.Continued())
        self._loop = None

    def leave(self, token: object, by_error: bool) -> None:
        """A `for` has left this loop. Without an error the script may still go on with the same iterator."""
        if self._loop is token and by_error:
            self.settle(by_error=True)
        elif self._loop is token and not self._broke:
            self._broke = True
            self._own_steps.release()
            self._termination.ignore()
            self._keep_final()

    def settle(self, *, by_error: bool = False) -> None:
        """End a loop that the script has left, and whatever an interrupt has left half done."""
        self._loop = None
        self._own_steps.release()
        if self.machine.phase in (Phase.COMPUTE, Phase.SETTLED):
            self._run(machine.Left(by_error=by_error and not self._broke))
        elif self.machine.phase in _EFFECTS:
            self._run(machine.Raised())
        self._broke = False

    def in_body(self) -> Attempt | None:
        """The attempt whose loop body runs now."""
        if self._broke:
            self.settle()
        if self.machine.phase is Phase.SETTLED:
            raise RuntimeError("the ranks exchange nothing between two attempts: call this in the body of the loop")
        return self.attempt if self.machine.phase is Phase.COMPUTE else None

    def place(self) -> tuple[int, int, bool]:
        """Index, size, and whether this rank is the first: in the attempt, or at the end of the last call."""
        if self.attempt is not None and self.machine.phase in (Phase.COMPUTE, Phase.SETTLED):
            return self.attempt.place
        now = self.machine
        if not now.roster:
            raise RuntimeError("there is no first participant before the first loop: use once()")
        ranks = [*sorted(now.roster), *{now.rank} - now.roster]
        return ranks.index(now.rank), len(ranks), now.owner == now.rank if now.gap or now.behind else now.first

    def together(self, kind: Kind, work: Callable[[], Any]) -> Any:
        """Do some work with any participants, and return its result; in a loop body None if there are none."""
        if (attempt := self.in_body()) is not None:
            result = attempt.between_passes(_CALLS[kind], work)
            self.seed(attempt.collectives)  # the ranks have drawn different amounts
            return result
        self._begin_call()
        self._work = work
        self._run(machine.Called(kind))
        return self._result

    def suspend(self, error: CollectiveError, need: Need, collectives: int) -> None:
        """Advance the crew until the attempt is resumed or given up."""
        self._note_failure(error)
        self._run(machine.Suspended(need, collectives))

    def close(self, error: BaseException | None) -> None:
        """The script leaves the crew: wait until all have come through theirs, or else save what would be lost."""
        try:
            self.settle(by_error=error is not None)
            if error is None and not self._advanced_outside():
                self._run(machine.Called(Kind.CLOSE))
            elif isinstance(error, Exception) and not isinstance(error, DivergedError):
                self._rescue()
        finally:
            self.participants.part(self.crew.iteration, flush=FLUSH if error is None else INTERRUPTED_FLUSH)

    def state_dict(self) -> dict[str, Any]:
        """The state; within an attempt as it was before. Raises RuntimeError for one that is torn."""
        if self.machine.replica is Replica.TORN and not self.machine.behind:
            position = self.state.position
            raise RuntimeError(
                f"the update after position {position} was interrupted half-way: this state is a mixture"
            )
        state = self.state.state_dict()
        if self.machine.dirty and not self._broke:
            self.snapshot.put_into(state)
        return state

    def load(self, state: Mapping[str, Any], *, holds: bool = False) -> None:
        """Overwrite the replica. holds: it is the crew's afterwards."""
        self._feed(machine.Loading())
        self.state.load_state_dict(state)
        self._feed(machine.Loaded(self.state.position, holds))
        if self.machine.dirty:
            self.snapshot.snapshot()

    def seed(self, *place: int | str) -> None:
        """Seed the global generators by the position and a place within it."""
        if self._generators is not None:
            self._generators.seed(self.state.position, *place)

    def warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning, the first time."""
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message, *arguments)

    @property
    def plan(self) -> Plan:
        """The outcome of the last rendezvous."""
        assert self.machine.plan is not None
        return self.machine.plan

    @property
    def average_needs(self) -> Need | None:
        """Whom an average inside the loop body waits for."""
        waiting = self.machine.waiting
        return Need.ROSTER if waiting is Waiting.ALWAYS or (self.sums and waiting is not Waiting.NEVER) else None

    # -- the loop over the phases

    def _begin_call(self) -> None:
        self.settle(by_error=True)  # a loop that is still open has given up its attempt
        if self._advanced_outside():
            raise RuntimeError(f"iteration {self.machine.number} is over: was the crew advanced outside of steps()?")
        if self.machine.rank >= 0:
            return
        crew: Any = self.crew
        rank = crew.rank if crew.iteration is None else crew.iteration.participants[crew.iteration.index].rank
        waiting = Waiting.ALWAYS if self.policy.keeps_ranks else Waiting.BETWEEN_CALLS
        if not (self._rejoin_timeout and hasattr(crew, "await_return")):
            waiting = Waiting.NEVER
        elif not os.environ.get(REJOIN_TIMEOUT):  # nobody has promised a restart
            waiting = Waiting.IN_COLLECTIVES
        self.machine = self.machine._replace(rank=rank, waiting=waiting)
        if self.policy.seeds:
            self._generators = Generators(self.state.parameters()[0].device)
        if hasattr(crew, "before_leave"):
            crew.before_leave(self.close)

    def _advanced_outside(self) -> bool:
        return self.machine.ballot is Ballot.UNUSED and self.crew.iteration.number != self.machine.number

    def _feed(self, event: Event) -> None:
        self.machine = transition(self.machine, event)

    def _run(self, event: Event) -> Phase:
        """Perform effects until the script's code is due."""
        self._feed(event)
        if isinstance(event, machine.Called) and event.kind is Kind.LOOP:
            self._termination.watch()
        while effect := _EFFECTS.get(self.machine.phase):
            try:
                try:
                    self._feed(effect(self))
                except CollectiveError as error:
                    self._note_failure(error)
                    self._feed(machine.Failed())
            except BaseException as error:
                if not self._goes_on_after(error):
                    raise
        if self.machine.kind is None:
            self._termination.ignore()
        return self.machine.phase

    def _goes_on_after(self, error: BaseException) -> bool:
        before = self.machine
        if isinstance(error, Terminated):
            logger.warning("SIGTERM: this rank leaves at position %d", self.state.position)
            if may_save(before):  # the others may leave, too; it is written while the process ends
                self._storage.save(self._checkpoint, wait=False)
        elif before.kind is Kind.CLOSE and isinstance(error, CoxlessError):
            self._rescue()
        self._feed(machine.Raised(unreachable=isinstance(error, _UNREACHABLE)))
        if self.machine.phase in (Phase.COMPLETE, Phase.EXITED):
            logger.warning("all %d updates are made, and this rank ends without the others: %s", before.position, error)
            if may_save(before) and before.kind is Kind.LOOP:
                self._storage.save(self._checkpoint)
            return True
        if self.machine.phase is Phase.ROLL_BACK:
            self._run(self._roll_back())
        if self.machine.kind is None:
            self._termination.ignore()
        if before.phase is not Phase.VOTE:  # a vote that was stopped leaves the group as it is, as the others do
            self.participants.part(self.crew.iteration, flush=INTERRUPTED_FLUSH)
        return False

    def _note_failure(self, error: CollectiveError) -> None:
        iteration = self.crew.iteration
        reason = f"{error} (after {time.monotonic() - self._since:.1f} s)"
        self._budget.failed_here(self.state.position, iteration, reason)
        self._tell("failed", reason=str(error))

    def _tell(self, name: str, **details: object) -> None:
        self._observer(name, self.crew.iteration, details)

    def _spend(self) -> None:
        """An iteration is about to be used."""
        if self._termination.asked:
            raise Terminated
        self._since = time.monotonic()
        self._budget.begins(self.state.position, self.crew.iteration, self.crew.published)

    # -- the crew

    def _vote(self) -> Event:
        now, before = self.machine, self._iteration
        iteration = self.crew.iteration
        if iteration is None or iteration.number == now.number:  # else an interrupted call has the decision already
            try:
                iteration = self._advance()
            except CrewEndedError:
                if now.holds or now.kind is Kind.CLOSE:
                    raise
                return self._too_late()
        ranks = [member.rank for member in iteration.participants]
        stayed = () if before is None else {*before.participants} & {*iteration.participants}
        decided = machine.Decided(
            iteration.number,
            frozenset(ranks),
            frozenset(member.rank for member in stayed),
            frozenset(rank for rank, holds in zip(ranks, iteration.holders, strict=True) if holds),
            committed=iteration.committed,
            rejoined=iteration.rejoined,
            same_epoch=before is not None and before.epoch == iteration.epoch,
        )
        if not counts(now, decided):
            self._budget.failed()
            if now.dirty and now.need is None and self.policy.keeps_ranks:
                self.snapshot.secure()
        self._tell("decided", committed=counts(now, decided) and now.ballot is Ballot.UPDATE)
        self._iteration = iteration
        return decided

    def _advance(self) -> IterationLike:
        now, saver = self.machine, self._storage.saver
        with self._termination:
            if now.ballot is Ballot.UPDATE and saver is not None:
                assert self.attempt is not None and self.attempt.update is not None
                saver.keep_up(self.state.position + self.attempt.update.positions)
            yes = now.ballot in (Ballot.UPDATE, Ballot.WORK)
            iteration: IterationLike = self.crew.advance(yes, holds=yes or now.holds)
        return iteration

    def _rendezvous(self) -> Event:
        now = self.machine
        self._spend()
        if self._storage.saver is not None and now.kind is not Kind.CLOSE:
            self._storage.saver.claim(self.crew.run_id, begins=False)
        compares = now.holds and now.kind is not Kind.CLOSE
        return machine.Met(self.participants.rendezvous(self.crew.iteration, rendezvous.status(now), compares=compares))

    def _wait(self) -> Event:
        self._budget.excuse()
        return machine.Waited(self._await(rendezvous.awaited(self.machine)))

    def _await(self, ranks: frozenset[int]) -> frozenset[int]:
        if not ranks:
            return ranks
        crew: Any = self.crew
        seconds = self._rejoin_timeout.total_seconds()
        logger.info("waiting up to %g s for ranks %s to come back", seconds, sorted(ranks))
        with self._termination:
            away: frozenset[int] = crew.await_return(ranks, self._rejoin_timeout)
        if away:
            logger.warning("ranks %s have not come back, and are not waited for any longer", sorted(away))
        return away

    def _sync(self) -> Event:
        now, plan = self.machine, self.plan
        del self.journal.entries[now.call :]  # it has left a loop that the others have not
        self._parcel = None
        if now.kind is Kind.CLOSE:
            return machine.Done()
        if now.kind is not Kind.SUM:
            self.journal.final = None
        self._tell_of_losses()
        self.participants.sync(self.crew.iteration, plan, self.state_dict, self.load)
        if plan.source.suspended:
            self._parcel = self.participants.broadcast(lambda: self.attempt and self.attempt.parcel(), plan.source.rank)
            if now.need is not None and self.attempt is not None and self._parcel is not None:
                self.attempt.resume(self._parcel)
                self._parcel = None
        return machine.Done()

    def _tell_of_losses(self) -> None:
        now, source = self.machine, self.plan.source
        if source.replica != Replica.CURRENT and (reached := self._progress.furthest()):
            logger.warning(
                "nobody holds the state any more, which had come to position %d at least; going on from position %d, "
                "which rank %d brings",
                *(reached, source.position, source.rank),
            )
        if source.position and now.first and not now.holds and not self.state.values.state_dict():
            self.warn_once(
                "this rank is the first participant from position %d on, and the variables of its script have begun "
                "anew. Give those that last, such as the best score or a patience, to keep()",
                source.position,
            )

    # -- a rank that comes back

    def _restore(self) -> Event:
        if self._storage.saver is not None:
            self._storage.saver.claim(self.crew.run_id, begins=True)
        ending = self._ending()
        if (behind := self._take_checkpoint(ending)) is not None:
            return behind
        if ending is not None:  # after an early stop no checkpoint has what the scripts ended with
            return machine.Restored(floor=ending.position if ending.position >= ending.total else ending.total + 1)
        return machine.Restored(floor=int(self._progress.furthest() > self.policy.start_over_until))

    def _ending(self) -> Ending | None:
        """How the job has ended, unless this script trains on from there."""
        ending, now = self._progress.ending(), self.machine
        return None if ending is None or (now.kind is Kind.LOOP and now.total > ending.total) else ending

    def _take_checkpoint(self, ending: Ending | None) -> Event | None:
        now = self.machine
        found = self._storage.furthest(beyond=now.position if now.replica is Replica.STALE else -1)
        calls = now.call if found is None else len(found.get("calls", ())) or now.call * (now.replica != Replica.TORN)
        if found is None or calls < now.call:  # a script cannot go back
            return None
        position = found["position"]
        message = "this rank brings the checkpoint of position %d"
        happened("checkpoint_loaded", logger, logging.INFO, message, position, position=position)
        if calls == now.call:
            self.load(found)
            return None
        ended = ending is not None and "final" in found and position == ending.position
        owner, roster = ending[2:] if ending is not None and ended else (min(now.ranks, default=now.rank), now.ranks)
        self.journal.read(found | {"owner": owner, "roster": roster})
        return machine.Behind(detached=ended)

    def _too_late(self) -> Event:
        """The crew has ended, and this rank has no state. Called while the CrewEndedError is handled."""
        with suppress(CollectiveError):
            if (ending := self._ending()) is not None:
                behind = self._take_checkpoint(ending)
                return behind if isinstance(behind, machine.Behind) and behind.detached else self._late(ending)
        raise

    def _late(self, ending: Ending) -> NoReturn:
        told = f"the others have made all {ending.position} updates and are gone"
        if self.machine.rank in {*ending.roster, 0}:
            raise UnfinishedJobError(
                f"{told}, but rank {self.machine.rank} has not come through its code after the loop, and nobody has "
                "the trained state. Check the files that it should have written. Code inside of the crew's `with` "
                "block is run again, and so is all code with a checkpoint folder. To train anew, take another run id"
            )
        logger.warning("%s: this rank ends without a trained model", told)  # the error ends the process without a word
        raise TrainingFinishedError(told)

    def _catch_up(self) -> Event:
        self._budget.excuse()
        now, source = self.machine, self.plan.source

        def parcel() -> dict[str, Any]:
            state = self.journal.at_last_call() or self.journal.beside({"model": self.state.model.state_dict()})
            return state | {"owner": now.owner, "roster": sorted(now.roster), "closing": now.kind is Kind.CLOSE}

        came = self.participants.broadcast(parcel, source.rank)
        if now.call >= source.call:
            return machine.Done()
        self.journal.read(came)
        return machine.Behind()

    def _skip(self) -> Event:
        now, journal = self.machine, self.journal
        assert now.kind is not None
        pending, index = journal.pending, journal.find(now.call, now.kind, now.total)
        if index is None:
            if now.kind is Kind.CLOSE and now.call < len(journal.entries):
                raise StateMismatchError(
                    f"this script ends after {now.call} calls of steps(), evaluate() and once(), and the job has made "
                    f"{len(journal.entries)}: let no variable decide about them unless it is given to keep(). For "
                    "another script, take another checkpoint folder"
                )
            if "position" in pending:
                self.load(pending)
            journal.pending = {}
            return machine.CaughtUp(len(journal.entries))
        entry, last = journal.entries[index], index == len(journal.entries) - 1
        exact = last and "final" in pending
        if exact:
            self.load(pending)
            journal.pending, journal.final = {}, FinalState(self.state.state_dict())
        elif last and pending.get("closing") and pending["owner"] == now.rank:
            raise UnfinishedJobError(
                "this rank has to run its code after the loop again, and the others have changed their models in "
                "theirs. Save the model with once(), or give a checkpoint folder"
            )
        elif not pending.get("shown"):  # the code between the calls may look at the weights
            own, pending["shown"] = self.state.model.state_dict(), True
            fitting = {name: each for name, each in pending["model"].items() if _shape(own.get(name)) == _shape(each)}
            self.state.model.load_state_dict(fitting, strict=False)
        self.state.position, self._result = entry.position, entry.result
        self.seed("after", index + 1)
        owner = pending["owner"] if exact else None
        return machine.Skipped(index + 1, entry.position, entry.stopped, owner, frozenset(pending["roster"]))

    # -- an update

    def _begin(self) -> Event:
        state, saver = self.state, self._storage.saver
        if self.machine.ballot is Ballot.UNUSED:
            self._spend()
        drop_gradients(state.optimizer)
        self.snapshot.snapshot()
        digest = None
        if state.position % self.policy.compare_every == 0:  # now: the forward pass changes the buffers
            digest = state.weights_digest()
            self._check_weights()
        if saver is not None and saver.due(state.position, first=may_save(self.machine)):
            saver.copy(state.position, self._checkpoint, state.structure().fixed)
        self.seed()
        parcel, self._parcel = self._parcel, None
        self.attempt = Attempt(self, digest, self.policy.on_error, parcel)
        self._since = time.monotonic()
        return machine.Began(frozenset(self.attempt.roster))

    def _check_weights(self) -> None:
        if name := self.state.first_nan():
            told = f"position {self.state.position}: parameter {name!r} has values that are NaN, on all ranks"
            if self.policy.check_finite:
                raise NoProgressError(f"{told}. Go on from the last finite checkpoint, with a lower learning rate")
            logger.error("%s. The last finite checkpoint is kept", told)

    def averaged(self, seconds: float) -> None:
        """Note that the gradients are averaged."""
        self._tell("averaged", seconds=seconds)
        if self._storage.saver is not None:
            self._storage.saver.write()  # only now: the ranks may just have found that their weights differ

    def _reduce(self) -> Event:
        attempt, position = self.attempt, self.state.position
        assert attempt is not None
        if slow := self._budget.took(position, self.crew.iteration, time.monotonic() - self._since):
            self.crew.publish(*slow)
        self._since = time.monotonic()
        self.snapshot.note_writes()
        update = attempt.finish()
        if update.total > 0:
            self._own_steps.check_gradients()
        scaled = self.state.scaler is not None and self.state.scaler.scaler.is_enabled()
        if update.total > 0 and self.policy.check_finite and not scaled and not self.participants.averager.finite():
            if self._budget.retries(position):
                raise CollectiveError("the gradients are NaN or infinite")
            self._budget.void(position, _NOT_FINITE)
            self.snapshot.buffers.roll_back()
            attempt.update = update._replace(total=0.0)
        elif update.empty and attempt.step._cut is not None:
            missing = self.machine.expected - self.machine.ranks
            if missing and self._await(missing) != missing:  # their samples may be too much for those that are left
                raise CollectiveError("no rank has a gradient, and ranks that were missing have come back")
            self._feed(machine.Waited(missing))
            self._budget.void(position, _EMPTY)
        elif update.total > 0:
            self._budget.void(position, None)
        return machine.Reduced(early=update.early and not self.policy.keeps_ranks)

    def _apply(self) -> Event:
        assert self.attempt is not None and self.attempt.update is not None
        state, update = self.state, self.attempt.update
        if self._tuned_at == state.position and not self.snapshot.hyperparameters.changed():
            logger.warning(
                "position %d: a failed attempt had changed a hyperparameter, such as the learning rate. It was put "
                "back, and the next attempt did not change it again. Set it by the position, not by a variable",
                state.position,
            )
        state.apply(update.total, update.metric, update.positions)
        return machine.Applied(state.position)

    def _applied(self) -> Event:
        state, first, self._trained = self.state, not self._trained, True
        self._tell("applied", position=state.position)  # first, since it may change what is registered
        if self.machine.first:
            self._progress.reached(state.position, self.policy.start_over_until)
        try:
            state.check()
        except TypeError as error:
            if first and self.attempt is not None and not self.attempt.step.position:
                raise  # nothing is lost yet
            logger.error("from position %d on the state cannot be sent, so no rank can join: %s", state.position, error)
        return machine.Done()

    def _roll_back(self) -> Event:
        self.state.optimizer.zero_grad()
        if self.snapshot.hyperparameters.changed():
            self._tuned_at = self.state.position
        self.snapshot.roll_back()
        return machine.Done()

    # -- the end of a call

    def _do_work(self) -> Event:
        now = self.machine
        self._result = None
        if now.kind is Kind.LOOP:
            self._check_weights()
            if may_save(now):
                self._storage.save(self._checkpoint)
        elif now.kind is Kind.CLOSE:
            if self.journal.final is not None and self.journal.final.copied:
                self._rescue()  # for a rank that dies after it has left the crew
            loops = [entry for entry in self.journal.entries if entry.kind == Kind.LOOP]
            total = loops[-1].total if loops else 0
            self._progress.ended(Ending(now.position, total, now.owner, now.roster | now.ranks))
        else:
            self._result = self._work()
        return machine.Done()

    def _complete(self) -> Event:
        now = self.machine
        assert now.kind is not None
        self.journal.entries[now.call :] = [Entry(int(now.kind), now.total, now.position, now.stopped, self._result)]
        if not self._broke:
            self._keep_final()
        self.seed("after", now.call + 1)
        if now.stopped:  # others may still need the group for a collective that is complete here
            self.participants.drop_averager()
        else:
            self.participants.part(self.crew.iteration, flush=FLUSH)
        if now.kind is Kind.LOOP:
            self.state.optimizer.zero_grad()
            if not now.stopped:
                self._progress.finished(now.position)
        return machine.Done()

    def _keep_final(self) -> None:
        self.journal.final = None
        if self.machine.holds:
            with suppress(Exception):  # a state that cannot be sent was told after its update
                self.journal.final = FinalState(self.state.state_dict())

    def _checkpoint(self) -> dict[str, Any]:
        return self.journal.beside(self.state_dict())

    def _rescue(self) -> None:
        if not may_save(self.machine):
            return
        if self.journal.final is None:
            self._storage.rescue(self._checkpoint, final=False)
        elif (state := self.journal.at_last_call()) is not None:
            self._storage.rescue(partial(dict, state), final=True)

    def _fail(self) -> NoReturn:
        now = self.machine
        if now.failure is Failure.PART_MISSING:
            raise incomplete_sum(now.position, f"ranks {sorted(now.roster - now.ranks)}")
        if now.failure is Failure.FIRST_LOST:
            raise UnfinishedJobError(
                f"rank {now.owner}, the first participant, has ended before its script did, and has not come back: "
                "what it does after the loop, such as saving the model, may be missing. With once() another rank "
                "takes that over"
            )
        if now.failure is Failure.OTHER_CALL:
            assert now.kind is not None
            raise StateMismatchError(
                f"this rank has come to {_CALLS[now.kind]}, and rank {self.plan.source.rank} to "
                f"{_CALLS[Kind(self.plan.source.kind)]}: make these calls on all ranks, in the same order"
            )
        if (ending := self._ending()) is not None:
            self._late(ending)
        if self.plan.source.replica == Replica.TORN:
            raise StateLostError(
                "an update was interrupted half-way and nobody holds the state: load_state_dict a checkpoint"
            )
        raise StateLostError(
            "every rank that held the state is gone. The training had come to position "
            f"{self._progress.furthest()} or further. Start the job with a checkpoint folder (coxless run "
            "--checkpoint), or give a checkpoint to load_state_dict, before steps, on one rank at least; or pass "
            "start_over=True to begin again from nothing"
        )


def _shape(value: object) -> object:
    return getattr(value, "shape", None)


_CALLS = {
    Kind.LOOP: "a training loop",
    Kind.EVALUATE: "evaluate()",
    Kind.ONCE: "once()",
    Kind.SUM: "a sum over the ranks",
    Kind.CLOSE: "the end of its script",
}
_EFFECTS: dict[Phase, Callable[[Driver], Event]] = {
    Phase.VOTE: Driver._vote,
    Phase.RESTORE: Driver._restore,
    Phase.RENDEZVOUS: Driver._rendezvous,
    Phase.WAIT: Driver._wait,
    Phase.CATCH_UP: Driver._catch_up,
    Phase.SKIP: Driver._skip,
    Phase.SYNC: Driver._sync,
    Phase.BEGIN: Driver._begin,
    Phase.REDUCE: Driver._reduce,
    Phase.APPLY: Driver._apply,
    Phase.APPLIED: Driver._applied,
    Phase.ROLL_BACK: Driver._roll_back,
    Phase.WORK: Driver._do_work,
    Phase.COMPLETE: Driver._complete,
    Phase.FAIL: Driver._fail,
}

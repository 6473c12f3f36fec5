"""Calls an elastic function, and reports its savepoints and its end to the training machine.

What lies between two savepoints is an attempt, and a call of the function is a loop that all ranks leave together.
"""

from __future__ import annotations

import gc
import logging
import math
import time
import traceback
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cached_property
from typing import Any, NamedTuple

from coxless.errors import (
    AttemptsFailedError,
    CollectiveError,
    StateLostError,
    StateMismatchError,
    TrainingFinishedError,
    UnfinishedJobError,
)
from coxless.protocol.notes import RAISED
from coxless.protocol.text import encode_text
from coxless.runtime.config import COLLECTIVE_TIMEOUT, REJOIN_TIMEOUT, Settings, duration_from_env
from coxless.runtime.fault_injection import observers_of_training
from coxless.training.driver.context import Policy
from coxless.training.driver.driver import Driver, ScriptError
from coxless.training.driver.participants import Transport
from coxless.training.driver.retry_budget import first_line
from coxless.training.driver.storage import Storage
from coxless.training.elastic.ddp_buckets import Buckets
from coxless.training.elastic.driver import private, results
from coxless.training.elastic.driver.committed import CommittedState
from coxless.training.elastic.driver.exchange import Exchange, Message, Parts
from coxless.training.elastic.entry import Entry, Savepoint, entered
from coxless.training.elastic.guard import Groups
from coxless.training.elastic.options import Options
from coxless.training.elastic.unwinding import Reenter, TornSavepointError
from coxless.training.group.agreement import halves
from coxless.training.group.bucket import BUCKET_BYTES
from coxless.training.group.crew_interface import CrewLike
from coxless.training.group.recovery_times import RecoveryTimes
from coxless.training.health.lookout import Lookout
from coxless.training.machine import state as machine
from coxless.training.machine.state import Event, Kind, Phase, Waiting
from coxless.training.machine.steps import may_save
from coxless.training.recorded_steps import RecordedSteps
from coxless.training.requirements import OwnSteps
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from coxless.training.state.handover import compare, ranks_of
from coxless.training.step import all_observers
from coxless.training.update import Update

logger = logging.getLogger(__name__)

UNBOUNDED = 1 << 48
"""The total of the machine's loop: only the function knows where it ends."""
_EARLY_COMPARISON = 2
"""After so many savepoints of a call a script has made its first update, and its weights are compared."""

_TRACK = "call coxless.track(model, optimizer, ...) before the loop, or import Trainer from coxless.integrations"


class _Returned(NamedTuple):
    value: Any


class _Connections(NamedTuple):
    """What lives as long as one entry."""

    groups: Groups
    buckets: Buckets
    sender: private.Sender
    exchange: Exchange
    entry: Entry


class ElasticDriver(Driver):
    """One rank's machine for all calls of elastic functions. It is the `Host` of their entries."""

    state: CommittedState
    carries_variables = True
    way_out_of_a_loss = (
        "Start the job with a checkpoint folder (coxless run --checkpoint). If the script resumes from files of its "
        "own, start it again, and give @coxless.elastic(start_over=True) so that this happens by itself"
    )
    replica_size = 1
    """How many ranks hold one copy of the model together."""

    def __init__(self, crew: CrewLike, options: Options, full_size: int) -> None:
        """full_size: the number of ranks that were started."""
        state, recorded = CommittedState(), RecordedSteps()
        timeout = duration_from_env(COLLECTIVE_TIMEOUT, options.timeout)
        folder, saver = Settings().checkpoint() or options.checkpoint, None
        if folder is not None:
            saver = Saver(Checkpoints(folder, keep=options.keep), options.every, patience=timeout.total_seconds() / 2)
        # Nothing is lost at the first savepoint, and with a folder the first checkpoint may still be due.
        until = math.inf if options.start_over else 1 if saver is None else options.every
        policy = Policy(options.max_attempts, options.compare_every, until, "retry", False, False, keeps_ranks=True)
        observer = all_observers(RecoveryTimes(), recorded, *observers_of_training())
        transport = Transport("gloo", timeout, BUCKET_BYTES, None)
        super().__init__(
            crew, state, transport, policy, Storage(state, saver, crew), OwnSteps([], []), observer, recorded
        )
        self.options, self.full_size, self._timeout = options, full_size, timeout
        if options.wait is not None:
            self.rejoin_timeout = options.wait
        else:  # without that variable nobody has promised a restart
            self.rejoin_timeout = duration_from_env(REJOIN_TIMEOUT, timedelta(0), zero=True)
        # The script's own code makes the update.
        del self.effects[Phase.APPLY]
        self.effects |= {
            Phase.BEGIN: lambda _: self._begin(),
            Phase.REDUCE: lambda _: self._reduce(),
            Phase.APPLIED: lambda _: self._applied(),
        }
        self._live: _Connections | None = None
        self._message: Message | CollectiveError = CollectiveError("no attempt was made")
        self._received: list[Message] = []
        self._digest = self._began_at = self._size = 0
        self._untracked = False
        """An optimizer has stepped in this call before anybody claimed the state."""
        self._has_returned = False
        """On all ranks, in the present entry."""
        self._fatal: BaseException | None = None
        """What has ended the machine's call while the function ran. It is raised outside of the script's handlers."""
        self._error: Exception | None = None
        """The script's own, if it ends the job unless the participants change."""

    # -- a call

    def call(self, function: Callable[[], Any], name: str, *, is_last: bool = False) -> Any:
        """Enter the function until it has returned on all participants, and return what it has.

        is_last: nothing of the script follows, so a rank that comes back after the call misses nothing.
        """
        self._begin_call()
        if self.machine.call and self.journal.entries[self.machine.call - 1].result["returned"] is None:
            self.warn_once(
                "%s follows an elastic function that has left a model or an object behind. A rank that is restarted "
                "from now on cannot get that, and cannot rejoin: put both into one elastic function",
                name,
            )
        trained, self._untracked = results.TrainedParameters(self._note_step), False
        try:
            with _frozen_heap(), trained:
                phase = self._run(machine.Called(Kind.LOOP, UNBOUNDED))
                while phase is Phase.COMPUTE:
                    if (outcome := self._enter(function, is_last)) is not None:
                        self._complete(None if is_last else trained)
                        return outcome.value
                    phase = self._resume()
                    if self._untracked and self.state.savepoint is None and trained.alive:
                        raise StateLostError(
                            f"{name} has trained a model that outlives it, and cannot begin again on that: {_TRACK}"
                        )
        except (AttemptsFailedError, StateLostError) as ending:
            if self._error is None:
                raise
            if self.policy.max_attempts > 1:
                self._error.add_note(f"coxless: {ending}")
        except UnfinishedJobError:
            if not is_last:
                raise
            logger.warning("the others have completed %s without this rank, which ends now", name)
            raise TrainingFinishedError(f"{name} is complete") from None
        else:
            self.state.forget()
            return results.returned(self.result, self.machine.rank, name)
        raise self._error

    def _enter(self, function: Callable[[], Any], is_last: bool) -> _Returned | None:
        """Call the function once. Returns None if it has to be entered again."""
        self._error, self._has_returned = None, False
        with self._entry() as live:
            try:
                outcome = _Returned(function())
                for check in live.entry.before_return:
                    check()
                self._vote({private.USUAL: results.as_sent(None if is_last else outcome.value)}, returns=True)
            except Reenter:
                self._message = CollectiveError(live.groups.failure or "the function was left")
            except Exception as error:  # noqa: BLE001  (logged, and raised after the last attempt)
                if self.machine.phase in (Phase.COMPUTE, Phase.APPLY):  # else it follows from a failed vote
                    failure = live.groups.failure
                    self._message = CollectiveError(failure) if failure else ScriptError(self._note_error(error))
            else:
                self._has_returned = True
                with suppress(TornSavepointError):  # it would serve only a rank that dies after the call
                    self.state.detach()
                return outcome
            if self._fatal is not None:
                raise self._fatal
            self._detach()
        return None

    @contextmanager
    def _entry(self) -> Iterator[_Connections]:
        iteration, state = self.crew.iteration, self.state
        rank, size = iteration.index, len(iteration.participants)
        self._tell_of_size(size)
        groups = Groups(
            self.crew.store,
            f"{iteration.epoch}:{iteration.number}",
            rank,
            size,
            watch=self.watch,
            lookout=self._lookout.trouble,
            timeout=self._timeout,
            on_collective=self._before_collective,
        )
        buckets = Buckets(state.buckets())
        entry = Entry(self, rank, size, max(size, self.full_size), self.replica_size, state.resumed(rank))
        exchange = Exchange(self.participants.group, private.NAMES)
        self._live = _Connections(groups, buckets, private.Sender(), exchange, entry)
        try:
            with entered(entry), groups, buckets:
                self.tell("entered", position=self.position)
                yield self._live
        finally:
            self._live = None
            while entry.at_exit:
                entry.at_exit.pop()(self._has_returned)
            entry.before_return.clear()

    @cached_property
    def _lookout(self) -> Lookout:
        lookout = self.lookout()
        weakref.finalize(self, lookout.close).atexit = False
        return lookout

    def lookout(self) -> Lookout:
        """Asks for trouble on behalf of the thread that aborts NCCL."""
        return Lookout(self.crew)

    def _detach(self) -> None:
        """Take the last savepoint out of the script's objects."""
        if self.machine.phase is Phase.APPLY:
            logger.warning("position %d: the update was interrupted, so this rank's state is lost", self.position)
            self.state.forget()
            return
        try:
            self.state.detach()
        except TornSavepointError as error:
            logger.warning("position %d: this rank's state is lost: %s", self.position, error)
            self.feed(machine.Loading())

    def _resume(self) -> Phase:
        """The function has been left: advance the crew until it can be entered again."""
        self.participants.close_group()
        gc.collect()  # modules are reference cycles, and the old model must be gone before a new one is built
        self.state.copy()
        if self.machine.phase is Phase.APPLY:
            self.feed(machine.Raised())
            return self._run(machine.Called(Kind.LOOP, UNBOUNDED))
        if self.machine.phase is Phase.COMPUTE:
            self._run(machine.Continued())
        return self._run(machine.Continued())

    def _complete(self, trained: results.TrainedParameters | None) -> None:
        """The function has returned on all. Its last savepoint stays only if a rank could miss what it has left."""
        state, ranks = self.state, [row.rank for row in self.participants.rows]
        sent = [message.parts[private.USUAL] for message in self._received]
        state.position += 1
        self._run(machine.Applied(state.position))
        if state.savepoint is not None and may_save(self.machine):
            self.storage.save(self.checkpoint)
        gc.collect()
        self.result = results.journal_entry(ranks, sent, model_outlives=trained is not None and trained.alive)
        if self.result["returned"] is not None:
            state.forget()
        self.keep_final()
        state.forget()
        self.broke = True
        self._run(machine.Left(by_error=False))
        self.broke = False

    def _note_step(self) -> None:
        if self._live is not None and self._live.entry.owner is None and self.machine.phase is Phase.COMPUTE:
            self._untracked = True
            self.warn_once("an optimizer steps, and no state is named, so a fault loses the training: %s", _TRACK)

    def _note_error(self, error: Exception) -> str:
        """Log an error of the script, and tell the others. Returns it in words."""
        told = f"rank {self.machine.rank} at position {self.position}: {type(error).__name__}: {first_line(error)}"
        self.crew.publish(RAISED, encode_text(told))
        attempt, most = self.budget.attempt, self.policy.max_attempts
        if attempt >= most or self.machine.phase is Phase.APPLY:
            self._error = error
        if attempt < most:
            # As text: a handler that keeps the record would keep the model, too.
            trace = "".join(traceback.format_exception(error)).rstrip() if attempt == 1 else told
            logger.warning("attempt %d of %d has failed in the script, and is made again:\n%s", attempt, most, trace)
        return f"the function raised an error on {told}"

    def _tell_of_size(self, size: int) -> None:
        before, self._size = self._size or self.full_size, size
        if self.crew.iteration.index or size == before:
            return
        if size < self.full_size:
            logger.warning("position %d: the training goes on with %d of %d ranks", self.position, size, self.full_size)
        else:
            logger.warning("position %d: the training goes on with all %d ranks", self.position, size)

    # -- for the entry

    @property
    def position(self) -> int:
        """See `Entry.position`."""
        return self.state.position

    def vote(self, own: Any, /) -> None:
        """See `Entry.vote`."""
        assert self._live is not None
        self._vote(self._live.sender.parts(own, self._live.buckets.state_dict()), returns=False)

    def keep(self, savepoint: Savepoint) -> None:
        """See `Entry.keep`."""
        if self.machine.phase is not Phase.APPLY:
            raise RuntimeError("a savepoint is kept without a vote that has committed it: call vote() first")
        self.state.commit(savepoint, [message.parts for message in self._received])
        self._within(machine.Applied(self.position))
        if not self.machine.grouped:
            raise Reenter
        self._within(machine.Continued())

    def restored(self, savepoint: Savepoint) -> None:
        """See `Entry.restored`."""
        assert self._live is not None
        self._live.buckets.restored()
        if self.state.savepoint is not None:
            self.state.savepoint = savepoint

    def _vote(self, parts: Parts, *, returns: bool) -> None:
        if self.machine.phase is Phase.APPLY:
            raise RuntimeError("a vote has committed a savepoint that was not kept: call keep() first")
        if self.machine.phase is not Phase.COMPUTE:  # the script has caught the first one
            raise Reenter
        self._message = Message(returns, self._digest, parts)
        if self._within(machine.Continued()) is not Phase.APPLY:
            raise Reenter

    def _within(self, event: Event) -> Phase:
        try:
            return self._run(event)
        except BaseException as error:  # noqa: BLE001  (raised once the function is left)
            self._fatal = error
            raise Reenter from None

    def _before_collective(self, name: str) -> None:
        self.observer("collective", self.crew.iteration, {"name": name, "position": self.position})

    # -- the effects

    def _begin(self) -> Event:
        state, saver = self.state, self.storage.saver
        if self.machine.ballot is machine.Ballot.UNUSED:
            self.spend()
        self._began_at = self._began_at if state.savepoint is not None else state.position
        compares = state.position % self.policy.compare_every == 0
        self._digest = state.weights_digest() if compares or state.position - self._began_at == _EARLY_COMPARISON else 0
        if saver is not None and saver.due(state.position, first=may_save(self.machine)):
            saver.copy(state.position, self.checkpoint, state.structure().fixed)
        self.since = time.monotonic()
        return machine.Began(self.machine.ranks)

    def _reduce(self) -> Event:
        if isinstance(self._message, CollectiveError):
            raise self._message
        assert self._live is not None
        self._live.groups.settle()
        self._before_collective("vote")
        began = time.monotonic()
        try:
            self._received = self._live.exchange(self._message)
        finally:
            self.crew.waited(time.monotonic() - began)
        self._compare(self._received)
        self.averaged(time.monotonic() - began)
        # What a rank does besides training, such as saving, is not done again unless its death fails the attempt.
        return machine.Reduced(early=False, unanimous=True)

    def _compare(self, messages: list[Message]) -> None:
        iteration = self.crew.iteration
        if 0 < len(ended := [index for index, each in enumerate(messages) if each.returns]) < len(messages):
            raise StateMismatchError(
                f"position {self.position}: the function has returned on {ranks_of(iteration, ended)}, and the others "
                "train on. Give all ranks the same number of batches, and let them leave a loop in the same step"
            )
        states = [(self.position, halves(each.digest)) for each in messages]
        for shard in range(self.replica_size if any(each.digest for each in messages) else 0):
            compare(
                iteration, [at for at in range(shard, len(states), self.replica_size) if messages[at].digest], states
            )

    def _applied(self) -> Event:
        self.trained = True
        self.tell("applied", position=self.position)
        if self.machine.first:
            self.progress.reached(self.position, self.policy.start_over_until)
        return machine.Done()

    # -- what differs from a loop

    @property
    def update(self) -> Update:
        """Each savepoint moves the position by one. The steps of the optimizer are the script's own."""
        return Update(total=0.0, metric=None)

    def waiting(self) -> Waiting:
        """A fixed set of ranks keeps the run bit-exact."""
        return Waiting.ALWAYS if self.rejoin_timeout else Waiting.NEVER

    def state_dict(self) -> dict[str, Any]:
        """The last savepoint. Raises RuntimeError if it is gone."""
        if self.machine.replica is machine.Replica.TORN and not self.machine.behind:
            raise TornSavepointError(f"the state of position {self.position} was overwritten")
        return self.state.state_dict()


@contextmanager
def _frozen_heap() -> Iterator[None]:
    """Keep the garbage collections of the re-entries away from all that was imported: they would take seconds."""
    if gc.get_freeze_count():
        yield
        return
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()

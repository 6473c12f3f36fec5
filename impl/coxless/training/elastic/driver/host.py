"""What the driver does for a running function: its savepoints are the attempts of the training machine."""

from __future__ import annotations

import math
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, NoReturn

from torch import Tensor

from coxless.errors import (
    CollectiveError,
    StateMismatchError,
)
from coxless.runtime.config import COLLECTIVE_TIMEOUT, REJOIN_TIMEOUT, Settings, duration_from_env
from coxless.runtime.fault_injection import observers_of_training
from coxless.training.driver import crew_effects
from coxless.training.driver.context import Policy
from coxless.training.driver.driver import Driver, ScriptError
from coxless.training.driver.participants import Transport
from coxless.training.driver.step_effects import due_digest
from coxless.training.driver.storage import Storage
from coxless.training.elastic.ddp_buckets import Buckets
from coxless.training.elastic.driver import private
from coxless.training.elastic.driver.committed import CommittedState
from coxless.training.elastic.driver.deferral import Deferral, DeferringParticipants
from coxless.training.elastic.driver.exchange import Exchange, Message, Parts
from coxless.training.elastic.entry import Entry, Savepoint
from coxless.training.elastic.guard import Groups
from coxless.training.elastic.options import Options
from coxless.training.elastic.unwinding import Reenter, TornSavepointError
from coxless.training.group.bucket import BUCKET_BYTES
from coxless.training.group.crew_interface import CrewLike
from coxless.training.group.recovery_times import RecoveryTimes
from coxless.training.machine import state as machine
from coxless.training.machine.overwrite import may_overwrite
from coxless.training.machine.rendezvous import accepts_deferral, may_defer
from coxless.training.machine.state import Event, Phase, Waiting
from coxless.training.machine.steps import may_save
from coxless.training.recorded_steps import RecordedSteps
from coxless.training.requirements import OwnSteps
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from coxless.training.state.handover import ranks_of
from coxless.training.step import all_observers
from coxless.training.update import Update
from coxless.training.update.consistency import compare_digests

_EARLY_COMPARISON = 2
"""After so many savepoints of a call a script has made its first update, and its weights are compared."""
_NOT_RECEIVED = "the function has gone on without the parameters that a rank lacks"


class Connections(NamedTuple):
    """What lives as long as one entry."""

    groups: Groups
    buckets: Buckets
    sender: private.Sender
    exchange: Exchange
    entry: Entry


class EntryHost(Driver):
    """One rank's machine, as the `Host` of entries."""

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
        self.participants = DeferringParticipants(crew, state, transport, observer, self.watch)
        self.options, self.full_size, self._timeout = options, full_size, timeout
        if options.wait is not None:
            self.rejoin_timeout = options.wait
        else:  # without that variable nobody has promised a restart
            self.rejoin_timeout = duration_from_env(REJOIN_TIMEOUT, timedelta(0), zero=True)
        # The script's own code makes the update.
        del self.effects[Phase.APPLY]
        self.effects |= {
            Phase.SYNC: lambda _: self._sync_or_defer(),
            Phase.BEGIN: lambda _: self._begin(),
            Phase.REDUCE: lambda _: self._reduce(),
            Phase.APPLIED: lambda _: self._applied(),
        }
        self._live: Connections | None = None
        self._deferral: Deferral | None = None
        """While the machine is `unfilled`."""
        self._failure: CollectiveError | None = None
        """Why the parameters have not come in the present entry."""
        self._overwritten: weakref.WeakValueDictionary[str, Tensor] = weakref.WeakValueDictionary()
        """The script's parameters that were given to be filled in the present call."""
        self._is_excused = False
        """The present attempt has deferred parameters. If it fails it does not count: the next one sends all."""
        self._message: Message | CollectiveError = CollectiveError("no attempt was made")
        self._received: list[Message] = []
        self._digest = self._began_at = 0
        self._fatal: BaseException | None = None
        """What has ended the machine's call while the function ran. It is raised outside of the script's handlers."""

    # -- for the entry

    @property
    def position(self) -> int:
        """See `Entry.position`."""
        return self.resumes_from.position

    @property
    def resumes_from(self) -> CommittedState:
        """The replica; on a rank that joins, what has come so far."""
        return self.state if self._deferral is None else self._deferral.state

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

    def receive(self, into: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        """See `Host.receive`."""
        if self._deferral is None:
            return {}
        if not self.machine.holds:
            self._overwritten.update(into)
        began = time.monotonic()
        in_place = may_overwrite(self.machine, self.participants.rows, self.policy.start_over_until)
        try:
            return self._deferral.fill(into, partial(self.feed, machine.Loading()) if in_place else None)
        except CollectiveError as error:
            self._fall_back(error)
        finally:
            self.crew.waited(time.monotonic() - began)

    def _fall_back(self, error: CollectiveError) -> NoReturn:
        """Leave the entry. A rank that waits for the parameters, or to send them, learns of it at once."""
        self._failure = self._failure or type(error)(str(error))  # its traceback would keep the model
        self.participants.close_group()
        raise Reenter from None

    def restored(self, savepoint: Savepoint) -> None:
        """See `Entry.restored`."""
        assert self._live is not None
        if self._deferral is not None:
            if self._failure is not None or not self._deferral.is_filled:
                self._fall_back(ScriptError(_NOT_RECEIVED))
            self.state.take_over(self._deferral.state)
            self._deferral, joins = None, not self.machine.holds
            self.feed(machine.Filled(self.position))
            if joins:  # the others have made theirs as the attempt began
                self._make_digest()
        self._live.buckets.restored()
        if self.state.savepoint is not None:
            self.state.savepoint = savepoint

    def compare_whole(self) -> None:
        """See `Entry.compare_whole`."""
        # A loop also ends when a fault unwinds it.
        goes_on = self.machine.phase is Phase.COMPUTE and self._live is not None and not self._live.groups.failure
        with suppress(TornSavepointError):
            if goes_on and self.machine.holds:
                self._digest = self.state.due_digest(self.policy.compare_every, whole=True)

    def _vote(self, parts: Parts, *, returns: bool) -> None:
        if self.machine.phase is Phase.APPLY:
            raise RuntimeError("a vote has committed a savepoint that was not kept: call keep() first")
        if self.machine.phase is not Phase.COMPUTE:  # the script has caught the first one
            raise Reenter
        if self.machine.unfilled:
            self._fall_back(ScriptError(_NOT_RECEIVED))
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

    def _sync_or_defer(self) -> Event:
        participants, now = self.participants, self.machine
        self._deferral, self._is_excused = None, False
        if not isinstance(participants, DeferringParticipants) or not may_defer(self.plan, participants.rows):
            return crew_effects.sync(self)
        # Where this rank has an older savepoint, a transfer of what differs from it is the shorter one.
        suits = self.state.defers() if now.holds else self.state.savepoint is None
        if not participants.all_accept(self.crew.iteration, self.plan, suits and accepts_deferral(now)):
            return crew_effects.sync(self)
        self._is_excused = True
        self.feed(machine.Deferred())
        self.budget.excuse()
        del self.journal.entries[now.call :]
        self.journal.final = None
        self._deferral = Deferral(participants, self.state, self.plan, self.base, self.tell, self._timeout)
        return machine.Done()

    def _begin(self) -> Event:
        state, saver, self._failure = self.state, self.storage.saver, None
        if not self.machine.holds:
            self._digest, self.since = 0, time.monotonic()
            return machine.Began(self.machine.ranks)
        if self.machine.ballot is machine.Ballot.UNUSED:
            self.spend()
        self._make_digest()
        if saver is not None and saver.due(state.position, first=may_save(self.machine)):
            saver.copy(state.position, self.checkpoint, state.structure().fixed)
        self.since = time.monotonic()
        return machine.Began(self.machine.ranks)

    def _make_digest(self) -> None:
        state = self.state
        self._began_at = self._began_at if state.savepoint is not None else state.position
        if state.position - self._began_at == _EARLY_COMPARISON:
            state.schedule = state.schedule.owing()
        self._digest = due_digest(self)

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
        compare_digests(self.state, iteration, [each.digest for each in messages], self.replica_size)

    def _applied(self) -> Event:
        self.trained, self._is_excused = True, False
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

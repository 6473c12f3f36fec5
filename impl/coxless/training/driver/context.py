"""What the effects of one rank work on."""

from __future__ import annotations

import logging
import operator
import os
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from coxless._internal.state.values import Values
from coxless.errors import (
    CollectiveError,
    CorruptStoreError,
    CoxlessError,
    DivergedError,
    OtherRunError,
    ReleaseMismatchError,
    StateLostError,
    StateMismatchError,
    StateTransferError,
    StoreUnreachableError,
    SupersededError,
)
from coxless.protocol.text import printable
from coxless.protocol.variables import variable
from coxless.runtime import recording
from coxless.runtime.config import REJOIN_TIMEOUT, duration_from_env
from coxless.runtime.crew import Crew, driver_of
from coxless.training.data.generators import Generators
from coxless.training.driver.attempt import Attempt, OnError
from coxless.training.driver.journal import FinalState, Journal
from coxless.training.driver.participants import Participants, Transport
from coxless.training.driver.progress import Progress
from coxless.training.driver.recorded_events import RecordedEvents
from coxless.training.driver.retry_budget import RetryBudget
from coxless.training.driver.storage import Storage
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.health.keep_alive import KeepAlive
from coxless.training.health.monitor import Monitor
from coxless.training.health.quarantine import SumCadence
from coxless.training.health.waits import Waits
from coxless.training.machine import state as machine
from coxless.training.machine.overwrite import may_overwrite
from coxless.training.machine.restore import Ending
from coxless.training.machine.state import Event, Kind, Need, Phase, Plan, Replica, Waiting
from coxless.training.machine.steps import has_result, may_save, transition
from coxless.training.recorded_steps import RecordedSteps
from coxless.training.reports import Names, without_flags
from coxless.training.requirements import OwnSteps
from coxless.training.restart.termination import Terminated
from coxless.training.state.delta import Base
from coxless.training.state.delta.replica import SizeHints, base_of
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.several import states_of
from coxless.training.state.training_state import TrainingState
from coxless.training.step import Observer
from coxless.training.update import Update

logger = logging.getLogger(__name__)

REJOIN_PATIENCE = timedelta(minutes=1)
"""How long a sum waits for a missing rank, where no launcher says it."""
FLUSH = 1.0
"""How long (s) the end of a call waits for keys to be deleted, should the store not answer."""
_ENDS_ONE = (StateMismatchError, StateTransferError, SupersededError)
"""The errors of ours after which the other ranks go on."""
_HIDES_OTHERS = (CorruptStoreError, DivergedError, OtherRunError, ReleaseMismatchError, StoreUnreachableError)
"""The errors after which a holder cannot know whether another one lives, and has the same state."""
_JOINING = (Phase.VOTE, Phase.RESTORE, Phase.RENDEZVOUS, Phase.WAIT, Phase.CATCH_UP, Phase.SYNC)
CALLS = {
    Kind.LOOP: "a training loop",
    Kind.EVALUATE: "evaluate()",
    Kind.ONCE: "once()",
    Kind.SUM: "a sum over the ranks",
    Kind.CLOSE: "the end of its script",
}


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


class Context(ABC):
    """The machine, the replica and the connections of one rank, with what several effects do to them."""

    def __init__(
        self,
        crew: CrewLike,
        state: TrainingState,
        transport: Transport,
        policy: Policy,
        storage: Storage,
        own_steps: OwnSteps,
        observer: Observer,
        recorded_steps: RecordedSteps,
    ) -> None:
        self.crew, self.state, self.policy = crew, state, policy
        self.storage, self.own_steps, self.observer = storage, own_steps, observer
        self.termination = storage.termination
        self.health: Monitor | None = None
        """None in a crew of hosts."""
        if isinstance(crew, Crew):
            gloo, seconds = transport.backend == "gloo", transport.timeout.total_seconds()
            self.health = Monitor(crew, gloo=gloo, timeout=seconds, max_attempts=policy.max_attempts)
        self.watch = self.termination.or_trouble((self.health or crew).trouble)
        """Says why a collective cannot complete, or None."""
        waits = Waits(crew, self.watch, partial(getattr, self.termination, "asked"))
        self.participants = Participants(crew, state, transport, observer, waits)
        links_work = self.health.links_work if self.health else lambda: None
        self.keep_alive = KeepAlive(crew, self.termination.or_trouble(lambda: None), links_work)
        self.size_hints = SizeHints(crew)
        self.prepared: Base | None = None
        """The replica, hashed before this rank was admitted. Void once anything may have written into it."""
        self.snapshot = StepSnapshot(state)
        self.journal = Journal()
        self.report_names = Names()
        self.attempt: Attempt | None = None
        """The latest one."""
        self.cadence = SumCadence()
        """Where the loop bodies sum numbers of their own, which depend on the average before them."""
        self.machine = machine.State(rank=-1)
        self.recorded_steps = recorded_steps
        self.recorded_events: RecordedEvents | None = None
        self.rejoin_timeout = duration_from_env(REJOIN_TIMEOUT, REJOIN_PATIENCE, zero=True)
        self.budget = RetryBudget(policy.max_attempts, transport.timeout)
        self.progress = Progress(crew)
        self.generators: Generators | None = None
        self.iteration: IterationLike | None = None  # the one that the machine knows
        self.broke = False  # a `for` has left it, and somebody holds its iterator
        self.parcel: dict[str, Any] | None = None  # of an attempt that others have suspended
        self.work: Callable[[], Any] = type(None)
        self.result: Any = None
        self.optimizer_states: list[object] = []  # when the attempt began
        self.at_break: dict[int, FinalState] = {}  # by position: the checkpoint that another rank is writing
        self.unmet: frozenset[int] = frozenset()  # ranks to wait for, should nobody hold the state
        self.trained = False  # this rank has applied an update
        self.undone: tuple[int, set[str]] = -1, set()  # a position, and the `changes` that its rollback has undone
        self._warned: set[str] = set()
        if storage.saver is not None:
            weak = weakref.ref(self)
            storage.saver.checkpoints.lease.is_idle = lambda: (own := weak()) is None or not own.is_in_call
        self.since = 0.0  # when the last effect or the loop body began

    def serve(self, values: Values, *, start_over_until: float) -> None:
        """Prepare for a front end whose script has these values, and counts on a fixed set of ranks."""
        until = max(start_over_until, self.policy.start_over_until)
        self.state.values, self.policy = values, self.policy._replace(start_over_until=until, keeps_ranks=True)
        self.snapshot = StepSnapshot(self.state, copies_averages=True)

    def state_dict(self) -> dict[str, Any]:
        """The state; within an attempt as it was before. Raises RuntimeError for one that is torn."""
        if self.machine.replica is Replica.TORN and not self.machine.behind:
            position = self.state.position
            raise RuntimeError(
                f"the update after position {position} was interrupted half-way: this state is a mixture"
            )
        state = self.state.state_dict()
        if self.machine.dirty and not self.broke:
            self.snapshot.put_into(state)
        return state

    def load(self, state: Mapping[str, Any], *, holds: bool = False, resumes: bool = False) -> None:
        """Overwrite the replica. holds: it is the crew's afterwards. resumes: it comes from a checkpoint."""
        if resumes:
            state = self.storage.set_up.resumed(state, trained=self.trained)
        elif not self.trained:
            self.storage.set_up.received(state)
        self.feed(machine.Loading())
        self.state.load_state_dict(state)
        if resumes and "final" not in state:
            self.state.reported = without_flags(self.state.reported)
        self.snapshot.forget_digests()
        self.feed(machine.Loaded(self.state.position, holds))
        if self.machine.dirty:
            self.snapshot.snapshot()

    def base(self) -> Base:
        """What this rank has of the state that it is about to receive."""
        base, self.prepared = self.prepared or base_of(self.state), None
        if may_overwrite(self.machine, self.participants.rows, self.policy.start_over_until):
            base.before_write = partial(self.feed, machine.Loading())
        return base

    def seed(self, *place: int | str) -> None:
        """Seed the global RNGs from the script's own seeds, the global step, and labels for a point within it."""
        if self.generators is not None:
            self.generators.seed(self.state.position, *place)

    def seed_update(self) -> None:
        """Seed the global generators alike on all ranks, whatever their loop bodies have drawn."""
        # With `keeps_ranks` the script goes on to load its next batch from them.
        if self.generators is not None and self.state.seed is not None and not self.policy.keeps_ranks:
            self.generators.seed_alike(self.state.seed, self.state.position, "update")

    def warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning, the first time."""
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message, *arguments)

    @property
    def is_in_call(self) -> bool:
        """Whether the script is in a loop or another call of the trainer."""
        return self.machine.kind is not None and not self.broke

    @property
    def plan(self) -> Plan:
        """The outcome of the last rendezvous."""
        assert self.machine.plan is not None
        return self.machine.plan

    @property
    def update(self) -> Update | None:
        """What the latest attempt has come to."""
        return None if self.attempt is None else self.attempt.update

    @property
    def average_needs(self) -> Need | None:
        """Whom an average inside the loop body waits for."""
        waiting, sums = self.machine.waiting, self.cadence.last is not None
        return Need.ROSTER if waiting is Waiting.ALWAYS or (sums and waiting is not Waiting.NEVER) else None

    def can_suspend(self) -> bool:
        """Whether this rank could give the state of the attempt's beginning to one that comes back."""
        return self.policy.keeps_ranks or self.snapshot.is_complete()

    def averaged(self, seconds: float) -> None:
        """Note that the gradients are averaged."""
        self.tell("averaged", seconds=seconds)
        if self.storage.saver is not None and not self.state.schedule.owed:
            self.storage.saver.write()  # only now: the ranks may just have found that their weights differ

    def feed(self, event: Event) -> None:
        """Let the machine take an event."""
        before = self.machine
        self.machine = transition(before, event)
        if before.dirty and not self.machine.dirty:
            self.snapshot.release()
        if self.prepared is not None and (isinstance(event, machine.Loading) or self.machine.phase not in _JOINING):
            self.prepared = None
        if self.recorded_events is not None and not self.recorded_events.take(self, before, event):
            self.recorded_events = None

    def tell(self, name: str, **details: object) -> None:
        """Tell the observers."""
        self.observer(name, self.crew.iteration, details)

    def spend(self) -> None:
        """An iteration is about to be used."""
        if self.termination.asked:
            raise Terminated
        self.since = time.monotonic()
        self.budget.begins(self.state.position, self.crew.iteration, self.crew.published)

    def await_ranks(self, ranks: frozenset[int]) -> frozenset[int]:
        """Wait for ranks that are being restarted. Returns those that have not come."""
        # A quarantine has no known end. Only a sum, or the code after the last call, cannot do without the rank.
        now = self.machine
        needed = now.kind is Kind.SUM or (now.need is Need.ROSTER and self.cadence.expects(now.position))
        quarantined = frozenset() if needed or self.health is None else self.health.in_quarantine(ranks)
        if now.kind is Kind.CLOSE and now.gap:
            quarantined -= {now.owner}
        ranks -= quarantined
        if not ranks:
            return quarantined
        crew: Any = self.crew
        seconds = self.rejoin_timeout.total_seconds()
        logger.info("waiting up to %g s for ranks %s to come back", seconds, sorted(ranks))
        began = recording.now()
        with self.termination:
            away: frozenset[int] = crew.await_return(ranks, self.rejoin_timeout)
        self.recorded_steps.awaited(self.machine.number, ranks, began)
        if away:
            logger.warning("ranks %s have not come back, and are not waited for any longer", sorted(away))
        return away | quarantined

    def keep_final(self) -> None:
        """Keep the state with which a call ends."""
        self.journal.final = None
        if self.machine.holds:
            with suppress(Exception):  # a state that cannot be sent was told after its update
                self.journal.final = FinalState(self.state.state_dict())
            if self.machine.kind is Kind.LOOP:
                self.journal.keep_weights(self.state.contents)

    def copy_if_due(self) -> None:
        """Copy the committed state for a periodic checkpoint, if this rank has to write one now."""
        state, saver = self.state, self.storage.saver
        # While updates are skipped, checkpoints of the same weights would push out those from before the divergence.
        if saver is not None and not self.budget.is_void and saver.due(state.position, first=may_save(self.machine)):
            saver.copy(state.position, self.checkpoint, state.structure().fixed)

    def save_at_break(self) -> None:
        """Begin to write the checkpoint of a `break`. The other holders keep it, since that rank may die meanwhile."""
        now, self.at_break = self.machine, {}
        # After `trainer.load_state_dict(best); break` the optimizer's state of this position is gone.
        if self.storage.saver is None or not now.holds or (now.dirty and self._has_loaded_optimizer()):
            return
        if may_save(now):
            self.storage.save(self.checkpoint, wait=False)
        else:
            with suppress(Exception):  # as in `keep_final`
                self.at_break = {self.state.position: FinalState(self.checkpoint())}

    def save_if_missing(self, position: int) -> None:
        """Write the checkpoint of a loop's end at this position, if the rank that was to write it has died."""
        kept = self.at_break.get(position) if position == self.state.position else None
        self.storage.save_if_missing(position, kept.state_dict if kept else lambda: None)

    def _has_loaded_optimizer(self) -> bool:
        """Whether the loop body has called `load_state_dict` of an optimizer, which replaces its `state`."""
        return any(map(operator.is_not, self.optimizer_states, states_of(self.state.optimizer)))

    def publish_result(self) -> None:
        """Publish that a loop has finished, so that the job does not restart from scratch and lose the result.

        Only needed up to step `start_over_until`. Beyond it, the step alone forbids such a restart.
        """
        now = self.machine
        if now.position <= self.policy.start_over_until and has_result(now):
            first = now.owner if now.plan is None else now.plan.first
            self.progress.keep_result(Ending(now.position, now.total, first, now.roster), now.number)

    def checkpoint(self) -> dict[str, Any]:
        """What a checkpoint holds. Raises RuntimeError if the committed state is not at hand."""
        if self.machine.dirty and not self.broke and not self.can_suspend():
            raise RuntimeError("the loop body has changed tensors that have no copy, so the committed state is gone")
        return self.storage.set_up.beside(self.journal.beside(self.state_dict()))

    def rescue(self, error: BaseException | None = None) -> None:
        """Save the state, if this rank is one to do that: all holders may end now. error: what ends this one.

        After an error of ours it is saved even without a checkpoint folder or a launcher, and the log says where.
        """
        now, storage = self.machine, self.storage
        ends_all = isinstance(error, CoxlessError) and not isinstance(error, _ENDS_ONE)
        is_chosen = may_save(now) or (error is not None and ends_all and self._is_deputy(error))
        is_last_copy = isinstance(error, StateLostError) and now.replica is Replica.STALE and self.trained
        if not (is_chosen or is_last_copy or (now.holds and isinstance(error, _HIDES_OTHERS))):
            return
        if is_chosen and ends_all and not isinstance(error, DivergedError) and self.state.position in self.at_break:
            self.save_if_missing(self.state.position)
        final = self.journal.at_last_call()
        state = self.checkpoint if final is None else partial(dict, final)
        folder = None
        if isinstance(error, DivergedError) or is_last_copy or (final is None and self.journal.final is not None):
            pass  # no job may resume from it unasked
        elif is_chosen:
            folder = storage.rescue(state, final=final is not None)
        elif storage.has_launcher and variable("LOCAL_RANK", os.environ) != "0":
            return
        else:
            folder = storage.rescue_for_launcher(state)
        if ends_all and folder is not None:
            logger.warning("the state of position %d is saved in %s", self.state.position, printable(str(folder)))
        elif ends_all and (self.trained or self.state.position):
            storage.set_aside(state, now.rank)

    def _is_deputy(self, error: BaseException) -> bool:
        """Whether this rank is the lowest holder that is left, where the first participant may not be."""
        iteration, now = self.crew.iteration, self.machine
        if not now.holds or now.plan is None:
            return False
        holders = {
            member.rank for member, holds in zip(iteration.participants, iteration.holders, strict=True) if holds
        }
        holders = (holders or set(now.ranks)) | {now.rank}  # the list is of before the state was handed over
        if isinstance(error, StoreUnreachableError):
            holders.discard(now.plan.first)
        elif isinstance(self.crew, Crew) and (driver := driver_of(self.crew)).unfinished:
            holders &= {member.rank for member in driver.state.seen} | {now.rank}
        return now.plan.first not in holders and now.rank == min(holders)

    @abstractmethod
    def suspend(self, error: CollectiveError, need: Need, reach: int) -> None:
        """Advance the crew until the attempt is resumed or given up."""

"""`Context`: the objects and helper methods that the actions (effects) of one rank's training state machine share."""

import logging
import operator
import time
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from coxless.errors import (
    CollectiveError,
)
from coxless.runtime import recording
from coxless.runtime.config import REJOIN_TIMEOUT, duration_from_env
from coxless.runtime.fault_injection import observers_of_training
from coxless.runtime.moving import await_unless_lost
from coxless.training.cuda_graphs import GraphGuard
from coxless.training.data.generators import Generators
from coxless.training.driver.attempt import Attempt, OnError
from coxless.training.driver.journal import FinalState, Journal
from coxless.training.driver.memory import Memory
from coxless.training.driver.participants import Participants, Transport
from coxless.training.driver.progress import Break, Progress
from coxless.training.driver.recorded_events import RecordedEvents
from coxless.training.driver.replica import Replica
from coxless.training.driver.retry_budget import RetryBudget
from coxless.training.group.crew_interface import CrewLike, IterationLike
from coxless.training.group.recovery_times import RecoveryTimes
from coxless.training.health.keep_alive import KeepAlive
from coxless.training.health.quarantine import SumCadence
from coxless.training.health.waits import Waits
from coxless.training.machine import state as machine
from coxless.training.machine.overwrite import may_overwrite
from coxless.training.machine.refusal import Place
from coxless.training.machine.restore import Ending
from coxless.training.machine.state import Event, Freshness, Kind, Need, Phase, Plan, Waiting
from coxless.training.machine.steps import has_result, may_save, transition
from coxless.training.recorded_steps import RecordedSteps
from coxless.training.reports import Names, without_flags
from coxless.training.requirements import LoopBodyGuard
from coxless.training.restart.termination import Terminated
from coxless.training.rules.settings import Settings
from coxless.training.state.delta import Base
from coxless.training.state.delta.replica import SizeHints, base_of
from coxless.training.state.loop_structure import LoopStructure
from coxless.training.state.rollback import StepSnapshot
from coxless.training.state.several import states_of
from coxless.training.step import Observer
from coxless.training.update import Update

logger = logging.getLogger(__name__)

REJOIN_PATIENCE = timedelta(minutes=1)
"""How long a sum waits for a dead rank, unless the launcher sets `--rejoin-timeout`."""
FLUSH = 1.0
"""The longest wait, in seconds, at the end of a trainer call for the process group's store keys to be deleted."""
_JOINING = (Phase.VOTE, Phase.RESTORE, Phase.RENDEZVOUS, Phase.WAIT, Phase.CATCH_UP, Phase.SYNC)
_WHILE_COPYING = (Phase.BEGIN, Phase.COMPUTE, Phase.REDUCE)
"""The phases that a checkpoint's copy may overlap. None of them updates, rolls back or loads the state."""
CALLS = {
    Kind.LOOP: "a training loop",
    Kind.EVALUATE: "evaluate()",
    Kind.ONCE: "once()",
    Kind.SUM: "a sum over the ranks",
    Kind.CLOSE: "the end of its script",
}


class Policy(NamedTuple):
    """The options for retries and checks. Most are arguments of `DataParallel`, which explains them."""

    max_attempts: int
    compare_every: int
    start_over_until: float
    """A job that has lost its state and has no checkpoint restarts from scratch, unless past this global step."""
    on_error: OnError
    check_finite: bool
    seeds: bool


class Context(ABC):
    """One rank's training state machine, training state, process group and storage, and the operations on them."""

    def __init__(
        self, replica: Replica, transport: Transport, policy: Policy, guard: LoopBodyGuard, observer: Observer | None
    ) -> None:
        crew, state, storage = replica.crew, replica.state, replica.storage
        self.replica, self.crew, self.state, self.storage = replica, crew, state, storage
        self.policy, self.body_guard, self.recorded_steps = policy, guard, RecordedSteps()
        observers: list[Observer] = [RecoveryTimes(), self.recorded_steps, *([] if observer is None else [observer])]
        self.tell = partial(_tell, crew, [*observers, *observers_of_training()])
        """Calls the observers with an event's name, the present iteration, and its keyword arguments as details."""
        self.termination = storage.termination
        self.health = replica.monitor()
        """Evicts hung or unreachable ranks. None in a crew of hosts, except on the leader of a sharded replica."""
        waits = Waits(crew, self.termination.or_trouble(replica.trouble), partial(getattr, self.termination, "asked"))
        self.participants = Participants(replica, transport, self.tell, waits)
        self.keep_alive = KeepAlive(crew, self.termination.or_trouble(lambda: None), replica.monitor)
        self.size_hints = SizeHints(crew)
        self.prepared: Base | None = None
        """Checksums of this rank's state, computed before it joined. Dropped once that state may have changed."""
        self.snapshot = StepSnapshot(state)
        self.loop_structure: LoopStructure | None = None
        self.settings = Settings(state, policy.compare_every)
        self.graph_guard = GraphGuard()
        self.journal = Journal()
        self.report_names = Names()
        self.attempt: Attempt | None = None
        """The present or latest run of the loop body."""
        self.cadence = SumCadence()
        """Tracks at which global steps the loop body calls `sum`. Its inputs depend on the gradient average."""
        self.machine = machine.State(rank=-1)
        self.recorded_events: RecordedEvents | None = None
        self.rejoin_timeout = duration_from_env(REJOIN_TIMEOUT, REJOIN_PATIENCE, zero=True)
        self.budget = RetryBudget(policy.max_attempts, transport.timeout)
        self.patience = transport.timeout.total_seconds()
        """The longest time, in seconds, that one rank may work while the others wait."""
        self.progress, self.memory = Progress(replica), Memory(crew.run_id, crew.store)
        self.generators: Generators | None = None
        self.iteration: IterationLike | None = None  # the last one that the state machine was told of
        self.joined_in = 0  # the number of this process's first iteration
        self.refused_by_others: str | None = None  # the message of the LoopRuleError with which a rank ended the job
        self.own_break: Break | None = None
        self.known_break: Place | None = None  # the last `break` of any rank, as read at the last rendezvous
        self.paused_at: Place | None = None  # the last `break` after which the script went on with the same iterator
        self.first_of_attempt = -1  # the rank that had `step.first` when the latest attempt began
        self.counts_on_first = False  # whether that other rank has to come to this rank's `break`, too
        self.broke = False  # whether a `break` has left the loop, whose iterator is still alive
        self.parcel: dict[str, Any] | None = None  # the logged collectives of other ranks, for the next attempt
        self.work: Callable[[], Any] = type(None)
        self.result: Any = None
        self.optimizer_states: list[object] = []  # each optimizer's `state` when the attempt began
        self.at_break: dict[int, FinalState] = {}  # by global step: a copy of the checkpoint after a `break`
        self.trained = False  # whether this process has applied an update
        self._warned: set[str] = set()
        if storage.saver is not None:
            weak = weakref.ref(self)
            storage.saver.checkpoints.lease.is_idle = lambda: (own := weak()) is None or not own.is_in_call
        self.since = 0.0  # the `time.monotonic()` at which the last effect or the loop body began

    def state_dict(self) -> dict[str, Any]:
        """Return the training state; in a loop body, as it was before that body began.

        Large tensors that the rollback snapshot has not copied keep the body's changes. Raises RuntimeError if an
        update was interrupted half-way.
        """
        if self.machine.freshness is Freshness.TORN and not self.machine.behind:
            position = self.state.position
            raise RuntimeError(
                f"the update after position {position} was interrupted half-way: this state is a mixture"
            )
        state = self.state.state_dict()
        if self.machine.dirty and not self.broke:
            self.snapshot.put_into(state)
        return state

    def load(self, state: Mapping[str, Any], *, holds: bool = False, resumes: bool = False) -> None:
        """Load `state` into the model, the optimizer and the rest of the training state.

        Args:
            state: A result of `state_dict`.
            holds: Whether this rank counts as having the job's current state afterwards, as when the script loads
                `state` on all up-to-date ranks. Otherwise it counts as stale.
            resumes: Whether `state` is a checkpoint to resume from. Hyperparameters that were edited in the script
                since it was saved may then override its own: see `SetUp.resumed`.
        """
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
        """Return this rank's tensors, so that an incoming state transfer can skip those that equal the sender's.

        The transfer may overwrite them in place only if the job cannot need this rank's state (`may_overwrite`).
        """
        base, self.prepared = self.prepared or base_of(self.state), None
        if may_overwrite(self.machine, self.participants.rows, self.policy.start_over_until):
            base.before_write = partial(self.feed, machine.Loading())
        return base

    def seed(self, *place: int | str) -> None:
        """Seed the global RNGs from the script's initial seeds, the global step and `place`, unless seeding is off.

        `place` has any labels that tell this seeding from others at the same global step.
        """
        if self.generators is not None:
            self.generators.seed(self.state.position, *place)

    def seed_update(self) -> None:
        """Seed the global RNGs equally on all ranks, so that an optimizer that draws random numbers updates alike.

        Call it before the optimizer's step. Does nothing if seeding is switched off.
        """
        if self.generators is not None and self.state.seed is not None:
            self.generators.seed_alike(self.state.seed, self.state.position, "update")

    def warn_once(self, message: str, *arguments: object) -> None:
        """Log a warning once for each format string `message`, whatever its `arguments`."""
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message, *arguments, stacklevel=2)

    @property
    def is_in_call(self) -> bool:
        """Whether the script is in a training loop, or in the trainer's `evaluate`, `once`, a sum, or its shutdown."""
        return self.machine.kind is not None and not self.broke

    @property
    def plan(self) -> Plan:
        """The outcome of the last rendezvous, such as which rank's state the others adopt, and which writes logs."""
        assert self.machine.plan is not None
        return self.machine.plan

    @property
    def update(self) -> Update | None:
        """The outcome of the latest attempt's gradient average; None if there is none."""
        return None if self.attempt is None else self.attempt.update

    @property
    def average_needs(self) -> Need | None:
        """`Need.ROSTER` if a failed `step.average()` waits for all ranks that share the batch; None if it does not."""
        return Need.ROSTER if self.cadence.last is not None and self.machine.waiting is not Waiting.NEVER else None

    def can_suspend(self) -> bool:
        """Return whether the loop body may block in a failed collective to wait for its retry (see `suspend`).

        A rank that blocks there sends a restarted rank the training state from before the loop body, so the rollback
        snapshot must be able to reproduce all of that state.
        """
        return self.snapshot.is_complete()

    def averaged(self, seconds: float) -> None:
        """Tell the observers that the gradient all-reduce took `seconds`, and start writing a copied checkpoint.

        The copy from `copy_if_due`, if any, is written only now because the all-reduce also checks for diverged
        weights. It stays unwritten while a comparison of the whole model is still due.
        """
        self.tell("averaged", seconds=seconds)
        if self.storage.saver is not None and not self.state.schedule.owed:
            self.storage.saver.write()  # not earlier: the average also checks that the ranks' weights are equal

    def feed(self, event: Event) -> None:
        """Apply `event` to the training state machine, and record it for `coxless validate`. No action is performed.

        Also free the rollback snapshot once its step is over, and the checksums in `prepared` once they may be stale.
        And wait for a checkpoint's copy before the state changes.
        """
        before = self.machine
        self.machine = transition(before, event)
        if before.dirty and not self.machine.dirty:
            self.snapshot.release()
        if self.storage.saver and (self.machine.phase not in _WHILE_COPYING or isinstance(event, machine.Loading)):
            self.storage.saver.await_copy()
        if self.prepared is not None and (isinstance(event, machine.Loading) or self.machine.phase not in _JOINING):
            self.prepared = None
        if self.recorded_events is not None and not self.recorded_events.take(self, before, event):
            self.recorded_events = None

    def count_attempt(self) -> None:
        """Start the clock of an attempt at a step or a rendezvous, and check that another attempt is allowed.

        Raises Terminated after SIGTERM, and AttemptsFailedError after too many failures at this global step.
        """
        if self.termination.is_due:
            raise Terminated(is_agreed=True)
        self.since = time.monotonic()
        self.budget.begins(self.state.position, self.crew.iteration, self.crew.published)

    def await_ranks(self, ranks: frozenset[int]) -> frozenset[int]:
        """Wait up to `rejoin_timeout` for these ranks to be restarted. Return those that are still absent.

        A rank that stays out of the crew for a while after its eviction (quarantine) counts as absent at once, unless a
        sum needs its input, or it has to write the files at the end of the script.
        """
        return frozenset(self.replica.decide("a wait for replicas", lambda: sorted(self._await_ranks(ranks))))

    def _await_ranks(self, ranks: frozenset[int]) -> frozenset[int]:
        # An evicted rank's quarantine has no known end, so only a sum or the code after the last call waits for it.
        now = self.machine
        needed = now.kind is Kind.SUM or (now.need is Need.ROSTER and self.cadence.expects(now.position))
        quarantined = frozenset() if needed or self.health is None else self.health.in_quarantine(ranks)
        if now.kind is Kind.CLOSE and now.gap:
            quarantined -= {now.owner}
        ranks -= quarantined
        if not ranks:
            return quarantined
        seconds = self.rejoin_timeout.total_seconds()
        logger.info("waiting up to %g s for ranks %s to come back", seconds, sorted(ranks))
        began = recording.now()
        with self.termination:
            if now.kind is Kind.CLOSE:  # the work is done, so do not wait for a lost host
                away = await_unless_lost(
                    self.crew.await_return, ranks, self.rejoin_timeout, of_hosts=self.replica.is_sharded
                )
            else:
                away = self.crew.await_return(ranks, self.rejoin_timeout)
        self.recorded_steps.awaited(self.machine.number, ranks, began)
        if away:
            logger.warning("ranks %s have not come back, and are not waited for any longer", sorted(away))
        return away | quarantined

    def keep_final(self) -> None:
        """Keep the training state in memory as a trainer call (such as a loop) ends, for a rank that dies after it.

        That rank gets this state after its restart, and runs the code after the call again. After a loop, this also
        backs up the weights. Keeps nothing if this rank's state is not the current one.
        """
        self.journal.final = None
        if self.machine.holds:
            with suppress(Exception):  # a state that cannot be serialized was reported after its update
                self.journal.final = FinalState(self.state.state_dict())
            if self.machine.kind is Kind.LOOP:
                self.journal.keep_weights(self.state.contents)

    def copy_if_due(self) -> None:
        """Copy the committed state to host memory, if this rank is due to write a periodic checkpoint.

        `averaged` starts the write. Does nothing if the last update was skipped for missing or non-finite gradients.
        """
        state, saver = self.state, self.storage.saver
        # While updates are skipped, checkpoints of the same weights would push out those from before the divergence.
        if saver is None or self.budget.is_void:
            return
        if saver.due(state.position, first=may_save(self.machine)):
            saver.copy(state.position, self.checkpoint, state.structure().fixed, overlaps=True)
        elif self.trained:  # the optimizer has its state by now
            saver.prepare(lambda: {} if state.device.type == "cpu" else state.state_dict())

    def save_at_break(self) -> None:
        """Start saving a checkpoint after a `break`. Ranks other than its writer keep a copy, in case the writer dies.

        Without a checkpoint folder, the copy is kept only if the step may have to be repeated (`counts_on_first`). Does
        nothing if this rank's state is not current, or if the loop body has called `load_state_dict` of an optimizer,
        which discards its state of this global step.
        """
        now, self.at_break = self.machine, {}
        # After `trainer.load_state_dict(best); break` the optimizer's state of this global step is gone.
        if not now.holds or (now.dirty and self._has_loaded_optimizer()):
            return
        if may_save(now):
            self.storage.save(self.checkpoint, wait=False)
        is_spare = not (self.storage.saver is None or may_save(now))
        if self.counts_on_first or is_spare:
            # The script may change its state before the write ends. One rank's copy outlasts that, at any size.
            is_next = is_spare and now.rank == min(now.ranks - {self.plan.first}, default=None)
            with suppress(Exception):  # a state that cannot be serialized was reported after its update
                self.at_break = {self.state.position: FinalState(self.checkpoint(), copies=is_next)}

    def save_if_missing(self, position: int) -> None:
        """Write the checkpoint of a loop that ended at global step `position`, if the checkpoint folder lacks it.

        The rank that was to write it may have died. Without a copy from `save_at_break`, this only warns.
        """
        kept = self.at_break.get(position) if position == self.state.position else None
        self.storage.save_if_missing(position, kept.state_dict if kept else lambda: None)

    def _has_loaded_optimizer(self) -> bool:
        """Whether the loop body has called `load_state_dict` of an optimizer, which replaces its `state`."""
        return any(map(operator.is_not, self.optimizer_states, states_of(self.state.optimizer), strict=False))

    def publish_result(self) -> None:
        """If a training loop has just ended, record in the store at which global step, and wait briefly for the write.

        So the job does not restart from scratch if it loses its state later. Beyond global step
        `policy.start_over_until` this does nothing, since `Progress.reached` has already forbidden such a restart.
        """
        now = self.machine
        if now.position <= self.policy.start_over_until and has_result(now):
            first = now.owner if now.plan is None else now.plan.first
            self.progress.keep_result(Ending(now.position, now.total, first, now.roster), now.number)

    def checkpoint(self) -> dict[str, Any]:
        """Return the contents of a checkpoint: `state_dict()`, the completed trainer calls and the initial settings.

        Raises RuntimeError if an update was interrupted half-way, or if the loop body's changes cannot be undone.
        """
        if self.machine.dirty and not self.broke and not self.can_suspend():
            raise RuntimeError("the loop body has changed tensors that have no copy, so the committed state is gone")
        return self.storage.set_up.added_to(self.journal.added_to(self.state_dict()))

    @abstractmethod
    def rescue(self, error: BaseException | None = None) -> None:
        """Save the training state before `error` ends this process, if `last_state` says so."""

    @abstractmethod
    def suspend(self, error: CollectiveError, need: Need, reach: int) -> None:
        """Block after a collective in the loop body has failed with `error`, until it can be retried or is given up.

        `need` says which ranks the retry needs, and `reach` is the collective's 1-based number in the loop body.
        """


def _tell(crew: CrewLike, observers: Iterable[Observer], name: str, **details: object) -> None:
    iteration = crew.iteration
    for observer in observers:
        observer(name, iteration, details)

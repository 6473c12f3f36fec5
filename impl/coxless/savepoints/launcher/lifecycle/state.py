"""The state of a launcher. Times are seconds on the clock of its events, and local ranks count from 0."""

import math
from collections.abc import Callable
from enum import Enum, auto
from typing import Any, Concatenate, NamedTuple, Self

from coxless.launcher.records import Machine
from coxless.savepoints.faults import Fault
from coxless.savepoints.launcher.lifecycle.effects import ControlTask, CrewTask, Effect, Effects, Order, Target
from coxless.savepoints.launcher.lifecycle.events import Asked, Config, Decision, RankStatus, View
from coxless.savepoints.launcher.lifecycle.notices import Halt, Request
from coxless.savepoints.launcher.lifecycle.planning import Limits
from coxless.savepoints.machine import NEVER, Ledger, Saved
from coxless.savepoints.records import Absence, Copy, Ending, Failure, Part, Past, Plan, Report

QUICK = 1.0
"""Seconds that a mirror or a write gets to end by itself, before something more urgent takes its place."""


class Stage(Enum):
    """How far a round has come that is whole on this machine."""

    WHOLE = auto()
    MATCHED = auto()
    """The machine before this one has written at the same tick and place."""
    MIRRORED = auto()
    ANNOUNCED = auto()


class RoundFacts(NamedTuple):
    """What is known of the open round, beside the ledger."""

    step: int = 0
    at: float = 0.0
    last: bool = False
    """The ranks stop after it."""
    final: bool = False
    """The training ends with it."""
    reason: str = ""
    """Why it has failed."""
    place: str | None = None
    pause: float = 0.0
    size: int = 0
    saved: Saved | None = None
    """Set once it is whole here, and so is `whole_at`."""
    whole_at: float = math.inf
    stage: Stage = Stage.WHOLE
    confirmed: bool = False
    """It is whole on all machines, so it may be written before it is committed."""
    cost: float = 0.0
    """Of its mirror: see `interval.mirror_cost`."""


class Waiter(NamedTuple):
    """A rank at a boundary that has no answer yet."""

    asked: Asked
    since: float
    admitted: float | None = None
    """From when only the ledger has held it up."""


class Rounds(NamedTuple):
    """The slots, and the schedule of the savepoints."""

    ledger: Ledger
    facts: RoundFacts = RoundFacts()
    waiting: tuple[Waiter, ...] = ()
    held: frozenset[int] = frozenset()
    """The ranks that have written the last savepoint, and make no further step."""
    next_at: float = 0.0
    fenced_at: float | None = None
    fence_wait: float = 0.0
    request: int = NEVER
    """A tick from which the ranks have to ask, and so are `before_error` and `last_from`."""
    before_error: int = NEVER
    last_from: int = NEVER
    expected: frozenset[int] = frozenset()
    """Ticks at which other machines write."""
    urgent_at: float = math.inf
    """From when a stop of some machine has waited for the last savepoint."""
    last_wanted: bool = False
    last_taken: bool = False
    announced: tuple[tuple[int, int], ...] = ()
    """The first machine's step, by tick."""
    shifts: tuple[tuple[int, int], ...] = ()
    """What each rank has to add to its step, to count as the first machine."""
    failures: int = 0
    refusals: int = 0
    retried: bool = False
    impatient: bool = False
    """A rank has waited in vain, so none waits until the next commit."""


class Costs(NamedTuple):
    """What was measured. The tuples hold the latest samples."""

    began: float = 0.0
    pauses: tuple[float, ...] = ()
    mirror_costs: tuple[float, ...] = ()
    steps: tuple[float, ...] = ()
    mirror: float = 0.0
    write: float = 0.0
    size: int = 0
    """Bytes in the slots of this machine's ranks."""
    failures: int = 0


class GroupPhase(Enum):
    """Where the ranks of this machine are."""

    DOWN = auto()
    DUE = auto()
    """A plan to start them is committed."""
    RUNNING = auto()
    FINISHED = auto()
    FAILED = auto()
    """The cause is not known yet, or the other ranks are completing a savepoint."""
    ENDING = auto()
    CHARGING = auto()
    """They have ended, and the restart policy is asked."""
    OVER = auto()


class RankTimes(NamedTuple):
    """Since when a rank has been at its tick, stopped, and dying."""

    tick: int
    moved_at: float
    stopped_at: float = math.inf
    dying_at: float = math.inf
    waited: int = 0
    waited_at: float = -math.inf
    """When `Process.waited` last grew."""
    prompt_at: float = -math.inf
    """When it was last seen at a prompt."""


class Group(NamedTuple):
    """The ranks of one start."""

    phase: GroupPhase = GroupPhase.DOWN
    since: float = 0.0
    """The time at which the phase has begun."""
    began: float = 0.0
    planned: bool = False
    """False: they were started before the launcher knew of savepoints, and no plan has adopted them."""
    times: tuple[RankTimes, ...] = ()
    signalled_at: float = math.inf
    read_at: float = -math.inf
    """When a rank here has last got bytes from another machine; `any_read_at`: a rank anywhere."""
    any_read_at: float = -math.inf
    paused_at: float = -math.inf
    """When the job was last known to wait for the user: at a prompt on any machine, or after Ctrl-Z."""
    prompt_told_at: float = -math.inf
    """When the other machines were last told of a prompt here."""
    timed_out_in_pause: bool = False
    loads: tuple[int, ...] = ()
    """A rank, for each time that it has loaded a savepoint."""
    loaded_at: float = 0.0
    loads_passed: int = 0
    silent: bool = True
    """Some rank runs and has not failed; `others_silent`: on another machine."""
    others_silent: bool = True
    fault: Fault | None = None
    drilled: bool = False
    idle_since: float = math.inf
    killed: frozenset[int] = frozenset()


class Starts(NamedTuple):
    """What outlives a start."""

    begun: int = 0
    steps: int = 0
    """Of the foremost rank of the last start that has made any."""
    step: int = 0
    """Where the last start has ended, and from when it has made no progress."""
    idle_since: float = 0.0
    has_trained: bool = False
    was_interrupted: bool = False
    """The last start that has trained has ended within a tracked loop."""
    set_up: float = 0.0
    """How long the first set-up has taken."""
    overrun: float = 0.0
    """The deadline that the set-up of the last start has exceeded."""
    failure: Failure | None = None
    refusal: str = ""
    broken: str = ""
    """Why this machine can start no rank."""
    blamed: bool = False
    """A plan has named the last start's fault here as the cause."""


class Phase(Enum):
    """Where the launcher is in the crew."""

    UNPROTECTED = auto()
    JOINING = auto()
    REPORTING = auto()
    PREPARING = auto()
    WAITING = auto()
    TRAINING = auto()
    WRITING = auto()
    """The job ends, and each machine writes its parts."""
    SECURING = auto()
    """The first machine sees that the checkpoint is complete, or rescues the state."""
    RESCUING = auto()
    """This machine saves all that it has, since it cannot tell which others are left."""
    RETRYING = auto()
    """The last checkpoint has failed, and the rescue is over. The launcher pauses before the next try."""
    LEAVING = auto()
    LEFT = auto()


class Ring(NamedTuple):
    """The launcher as a member of the crew, in any phase."""

    past: Past
    """What the committed plans have decided so far."""
    phase: Phase = Phase.UNPROTECTED
    since: float = 0.0
    """When the last start has ended, or the leaving has begun."""
    view: View = View(Machine("", 0, 1), ())
    """The members of the crew's present iteration."""
    task: CrewTask | None = None
    """The blocking task that runs. There is at most one."""
    moved_at: float = 0.0
    """When that task has begun, or last made progress."""
    not_before: float = 0.0
    """The end of the backoff after a failed task."""
    doomed: bool = False
    """The present iteration cannot commit, and the others wait for this vote."""
    has_joiner: bool = False
    """A launcher waits to join in the next iteration."""
    start: Plan | None = None
    """The last one, in which this machine has the `place` and runs the ranks of `part`."""
    name: str = ""
    """Identifies that start in notices, so that those of an earlier one are ignored."""
    place: int = 0
    part: Part = Part(0, 0)


class Training(NamedTuple):
    """The record of the phase TRAINING. It stays until the next start, since the ranks end after the phase."""

    halt: Halt | None = None
    """Why the start has ended. The first reason counts, and no yes vote of this phase follows it."""
    halted_at: float = 0.0
    abort_untold: bool = False
    """Some machine has not yet answered the notice that the open round has failed."""
    cut_for: float = 0.0
    """Seconds for which the machine before this one has been unreachable."""


class Recovery(NamedTuple):
    """The record of the phases REPORTING, PREPARING and WAITING, and what the next report needs."""

    report: Report | None = None
    """This launcher's latest one. It is set in PREPARING and WAITING, and so is `plan`."""
    reports: tuple[Report, ...] = ()
    """Those of all members, until a plan is made of them."""
    plan: Plan | None = None
    """The latest one, committed or not."""
    agenda: tuple[CrewTask, ...] = ()
    """The tasks that precede the vote."""
    wait_until: float = 0.0
    """In WAITING: when the crew plans again."""
    failures: int = 0
    """The plans in a row that this machine has failed to prepare."""
    ran: bool = False
    """Whether the last committed plan has started the ranks."""
    absence: Absence = Absence.NONE
    """Whether the job may have gone on without this launcher."""
    damaged: tuple[tuple[str, str], ...] = ()
    """The checkpoints that have failed to load, with the reasons."""
    uploaded: Saved | None = None
    """A savepoint that has gone to the checkpoint folder without a commit."""
    folder_trouble: str = ""
    """Why this machine, which joins a running job, cannot write to its checkpoint folder."""


class Retries(NamedTuple):
    """The failed attempts to write the final checkpoint. The record survives a membership change."""

    failures: int = 0
    since: float = math.inf
    failed_at: float = 0.0
    are_over: bool = False
    """Whether the job has stopped retrying: it has given up, or must not write to the folder."""
    verdict: Decision | None = None
    """The decision of the last SECURING vote under this plan. If set, the members retry together; else each alone."""


class End(NamedTuple):
    """The record of the phases from WRITING to LEFT."""

    ending: Ending | None = None
    """How the job ends. It stays if a change of members leads back to REPORTING."""
    result: Ending | None = None
    """How this launcher ends. It is set in all these phases."""
    orders: tuple[Order, ...] = ()
    """The ways to keep the state that are still to be tried."""
    vacates: bool = False
    """The job goes on without this launcher."""
    together: bool = False
    """All members end the job."""
    retries: Retries = Retries()


class Control(NamedTuple):
    """The notices of one start. They have a thread of their own, so that no transfer or vote delays them."""

    task: ControlTask | None = None
    not_before: float = 0.0
    unanswered_at: float = math.inf
    untold: Halt | None = None
    request: Request | None = None
    """Follows the fence."""
    last_asked: bool = False
    polled_at: float = -math.inf
    polled_for: Saved | None = None
    agreed: bool = False
    """All machines can begin a checkpoint."""
    archived: Saved | None = None
    fingerprinted: Saved | None = None


class Write(NamedTuple):
    """A write whose thread has not returned."""

    number: int
    order: Order
    began: float
    moved_at: float
    pinned: int | None = None
    """The slot that it still reads."""
    cancelled: bool = False
    has_room: bool | None = None
    """Whether a third slot fits into memory, once that was measured."""
    silent_bytes: int = 0
    """See `WriteMoved`."""


class Checkpoints(NamedTuple):
    """The checkpoint folder and the rescue folder."""

    writes: tuple[Write, ...] = ()
    begun: int = 0
    order: Order | None = None
    """Has to be written without a rest. It is cleared when that has succeeded or failed."""
    asked: Saved | None = None
    complete: Saved | None = None
    """The latest one that is known to be whole in the checkpoint folder."""
    written: frozenset[tuple[Target, Saved, Part]] = frozenset()
    next_at: float = 0.0
    failed: bool = False
    bare: Order | None = None
    """The last write, until its fingerprints follow."""
    fingerprinted: tuple[int, ...] = ()
    """The latest savepoints whose next step all ranks here have ended."""
    retries: int = 0
    """How often the write of `order` was retried without a pause."""
    final: Saved | None = None
    """The savepoint with which the job ends."""
    gathered: Saved | None = None
    """Without a checkpoint folder: what another machine has committed in its rescue folder at the end."""


class Stop(NamedTuple):
    """The end that the user or a scheduler has asked for."""

    since: float = math.inf
    grace: float = 0.0
    leaving_at: float = math.inf
    empty_at: float = math.inf
    """From when the launcher has been leaving without any state."""


def _replaced(record: Any, path: tuple[str, ...], fields: dict[str, Any]) -> Any:
    if path:
        fields = {path[0]: _replaced(getattr(record, path[0]), path[1:], fields)}
    return record._replace(**fields)


def _replacing[**Fields](
    like: Callable[Concatenate[Any, Fields], object], *path: str
) -> Callable[Concatenate[Launcher, Fields], Launcher]:
    """A method that replaces fields of the record at this path. like: its `_replace`, whose keywords mypy checks."""
    return lambda state, /, *_, **fields: _replaced(state, path, fields)


class _Records(NamedTuple):
    now: float
    ranks: tuple[RankStatus, ...]
    rounds: Rounds
    ring: Ring
    group: Group
    costs: Costs
    config: Config = Config(Limits(1, 1, 0.0, 0.0, 0.0))
    training: Training = Training()
    recovery: Recovery = Recovery()
    end: End = End()
    starts: Starts = Starts()
    control: Control = Control()
    checkpoints: Checkpoints = Checkpoints()
    stop: Stop = Stop()
    copies: tuple[Copy, ...] = ()
    """What this machine has in memory."""
    latest: Saved | None = None
    """The savepoint that the ranks resume."""
    fatal: str = ""
    """Why the job cannot train."""
    said: frozenset[object] = frozenset()
    """The keys of the warnings that come once."""


class Launcher(_Records):
    """All that a launcher decides from."""

    __slots__ = ()
    with_rounds = _replacing(Rounds._replace, "rounds")
    with_facts = _replacing(RoundFacts._replace, "rounds", "facts")
    with_ring = _replacing(Ring._replace, "ring")
    with_training = _replacing(Training._replace, "training")
    with_recovery = _replacing(Recovery._replace, "recovery")
    with_end = _replacing(End._replace, "end")
    with_retries = _replacing(Retries._replace, "end", "retries")
    with_group = _replacing(Group._replace, "group")
    with_starts = _replacing(Starts._replace, "starts")
    with_control = _replacing(Control._replace, "control")
    with_checkpoints = _replacing(Checkpoints._replace, "checkpoints")
    with_costs = _replacing(Costs._replace, "costs")
    with_stop = _replacing(Stop._replace, "stop")

    @classmethod
    def new(cls, ranks: range, job: str, now: float) -> Self:
        """The launcher of these ranks, before the script is known to keep savepoints. job: a unique name."""
        ring = Ring(Past(job), part=Part(ranks.start, ranks.stop))
        return cls(now, (RankStatus(),) * len(ranks), Rounds(Ledger(len(ranks))), ring, Group(began=now), Costs(now))

    @property
    def leaving(self) -> bool:
        """Whether the launcher is about to end, and waits for no further savepoint."""
        return self.stop.leaving_at < math.inf

    @property
    def machines(self) -> tuple[Machine, ...]:
        """Those of the last start."""
        return self.ring.start.machines if self.ring.start else ()

    @property
    def saved_step(self) -> int:
        """The step from which a fault would resume."""
        return self.latest.step if self.latest else 0

    def is_permanent(self, step: int) -> bool:
        """Whether a savepoint of this step would be the first of a period of `Config.keep_every`."""
        period = self.config.keep_every
        return period is not None and self.config.checkpoints and step // period > self.saved_step // period

    def with_final(self, saved: Saved | None) -> Launcher:
        """Note a savepoint with which the job ends. The newest counts, even if a later plan has lost it."""
        known = filter(None, (saved, self.checkpoints.final))
        return self.with_checkpoints(final=max(known, key=lambda each: each.tick, default=None))

    def parts_of(self, saved: Saved) -> tuple[Part, ...]:
        """The parts of a savepoint that are here."""
        return next((each.parts for each in self.copies if each.saved.number == saved.number), ())

    def without(self, saved: Saved) -> Self:
        """Drop the copy of a savepoint."""
        return self._replace(copies=tuple(each for each in self.copies if each.saved.number != saved.number))

    def holding(self, saved: Saved, *parts: Part, committed: bool) -> Self:
        """Add parts to the copy of a savepoint."""
        copy = Copy(saved, (*self.parts_of(saved), *parts), committed)
        return self._replace(copies=(*self.without(saved).copies, copy))

    def once(self, key: object, out: Effects, effect: Effect) -> Self:
        """Emit an effect, unless one with this key was emitted."""
        if key in self.said:
            return self
        out.append(effect)
        return self._replace(said=self.said | {key})

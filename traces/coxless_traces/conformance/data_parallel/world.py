"""The state of a modelled training job. The neural network is two counters, so any lost or doubled change shows."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from coxless.training.driver.journal import Entry
from coxless.training.machine import overwrite, refusal, rendezvous, steps
from coxless.training.machine.restore import Ending
from coxless.training.machine.state import Decided, Event, Freshness, Kind, State, Status, Waiting

BEYOND_ALL = 1 << 30
"""A position that no script reaches. A trace cannot hold infinity."""


class Machine(NamedTuple):
    """The functions of the training state machine under test: the library's, or those of a mutant."""

    transition: Callable[[State, Event], State] = steps.transition
    may_save: Callable[[State], bool] = steps.may_save
    may_checkpoint: Callable[[State], bool] = steps.may_checkpoint
    has_result: Callable[[State], bool] = steps.has_result
    heir: Callable[[State], int] = steps.heir
    status: Callable[[State], Status] = rendezvous.status
    awaited: Callable[[State], frozenset[int]] = rendezvous.awaited
    may_overwrite: Callable[[State, Sequence[Status], float], bool] = overwrite.may_overwrite
    is_passed: Callable[[refusal.Place, Sequence[Status]], bool] = refusal.is_passed
    may_commit: Callable[[State, refusal.Place | None], bool] = refusal.may_commit
    has_lost_changes: Callable[[State, Sequence[Status]], bool] = refusal.has_lost_changes


class Script(NamedTuple):
    """The model of a user's training script: the `DataParallel` calls that it makes on each rank, and its options.

    Every such script ends with the leading rank saving the model twice: before it leaves the crew, and afterwards.
    """

    name: str
    calls: tuple[tuple[Kind, int], ...]
    """The script's calls to `DataParallel`: the kind of each, and how many updates it adds to the model's bound."""
    waiting: Waiting = Waiting.BETWEEN_CALLS
    folder: bool = True
    """Whether the job has a checkpoint folder."""
    body: str = ""
    """A collective in the loop body: "sum" or "evaluate". The first participant logs its result."""
    breaks: str = ""
    """Which ranks `break` in the first loop's last step: "all", those whose "variable" saw each step, or "rank 0"."""
    nccl: bool = False
    """Whether the backend acts like NCCL: if a rank aborts an all-reduce, the others may finish with stale numbers.

    This matters only for the gradients. Other collectives are confirmed before the vote, so they simply fail.
    """
    start_over_until: int = 0
    refuses: bool = False
    """Whether the first participant raises LoopRuleError at the end of the first loop body."""

    @property
    def is_sound(self) -> bool:
        """Whether the script obeys the rules of the loop, so that a job without faults exits 0."""
        return not self.refuses and self.breaks != "rank 0"

    @property
    def uneven(self) -> bool:
        """Whether rank 0 ends its first training loop earlier than the other ranks do."""
        return self.breaks.startswith("rank 0")


_LOOP, _MORE = (Kind.LOOP, 0), (Kind.LOOP, 1)
SCRIPTS = (
    Script("a plain loop", (_LOOP,), folder=False),
    Script("a loop without restarts to wait for", (_LOOP,), Waiting.NEVER, body="sum"),
    Script("a sum in the loop body", (_LOOP,), body="sum"),
    Script("an evaluation in the loop body", (_LOOP,), body="evaluate"),
    Script("two phases", (_LOOP, _MORE), breaks="all"),
    Script("an early stop by a variable", (_LOOP,), breaks="variable"),
    Script("a rank that leaves its loop alone", (_LOOP,), breaks="rank 0"),
    Script("a rank that begins its next loop alone", (_LOOP, _MORE), breaks="rank 0"),
    Script("a phase that ends by a sum", (_LOOP, _MORE), body="sum", breaks="all"),
    Script("a final test and save", (_LOOP, (Kind.EVALUATE, 0), (Kind.ONCE, 0))),
    Script("a final sum without a launcher", (_LOOP, (Kind.SUM, 0)), Waiting.IN_COLLECTIVES),
    Script("a rank that is asked for fewer updates", (_MORE,), breaks="rank 0 by its total"),
    Script("a loop that may start over", (_LOOP,), folder=False, start_over_until=BEYOND_ALL),
    Script("a plain loop on NCCL", (_LOOP,), folder=False, nccl=True),
    Script("a rule that one rank breaks", (_LOOP,), body="evaluate", refuses=True),
)


class Copy(NamedTuple):
    """A stand-in for one rank's model and optimizer state, which only counts optimizer steps and forward passes."""

    updates: int = 0
    """Steps of the optimizer."""
    passes: int = 0
    """Forward passes, as a BatchNorm counts them."""
    shard: int = -1
    """The rank whose own samples have changed the buffers since the last all-reduce."""
    torn: bool = False


class Saved(NamedTuple):
    """A modelled checkpoint, or a state transfer on its way to a rank.

    It has the training state, and the list of the `DataParallel` calls that the script has finished.
    """

    copy: Copy | None
    """The state; None if only weights for inspection were sent."""
    journal: tuple[Entry, ...]
    final: bool
    owner: int = -1
    roster: frozenset[int] = frozenset()
    closing: bool = False
    """Whether the sender is at the end of its script."""


class Process(NamedTuple):
    """The state of one modelled process of a rank. A restart begins a new one."""

    machine: State
    line: int = 0
    """The index of its script's next call."""
    at: str = "call"
    """Where its script is: before a "call", in the "gap" after one, or in a loop body: "top", "collective", "end"."""
    copy: Copy = Copy()
    snapshot: Copy | None = None
    roster: frozenset[int] = frozenset()
    """The ranks among which its current training step divides the batch."""
    doomed: bool = False
    stale: bool = False
    """Whether its gradients are, unknown to it, not the sum over the ranks."""
    journal: tuple[Entry, ...] = ()
    final: Copy | None = None
    pending: Saved | None = None
    vote: tuple[bool, bool] | None = None
    """Its pending vote: whether it votes yes, and whether it holds the state."""
    decision: Decided | None = None
    """A decision that the crew has made and this process has not read yet."""
    member: bool = False
    veteran: bool = False
    """Whether its script's own variables have seen every step, which a restart undoes."""
    in_place: bool = False
    """Whether the current state transfer may write directly into this rank's model."""
    untorn: Freshness | None = None
    """The status of its model state before a failed transfer left it half overwritten."""
    overtaken: bool = False
    """Whether the crew has dropped this process and then restarted the training, which voids this process's result."""
    known_break: refusal.Place | None = None
    """The last `break` of any rank since this process has joined, which the store tells it."""
    is_refused: bool = False
    """Whether a rank had ended the job by LoopRuleError before this process's last decision."""


class Budgets(NamedTuple):
    """How many more faults of each kind, and how many more restarts, the model checker may inject into a run."""

    crashes: int = 0
    """How many processes may still get SIGKILL or SIGTERM."""
    restarts: int = 0
    suspicions: int = 0
    failed_votes: int = 0
    """How often a collective, a transfer or a save may still fail, or the script raise an exception."""
    in_all: int = 100
    """The limit on all of these faults together, not counting restarts."""


_KINDS = ("crashes", "suspicions", "failed_votes")


class Ghost(NamedTuple):
    """Ghost state: the history that only the property checks read, and the modelled job does not."""

    wrong: tuple[str, str] | None = None
    saved: tuple[Copy | None, Copy | None] = (None, None)
    """What the script has saved after its calls: inside the crew, and after leaving it."""
    once: Copy | None = None
    gaps: frozenset[int] = frozenset()
    """The calls after which the leading rank (`step.first`) has run the script's following code."""
    logged: frozenset[int] = frozenset()
    """The training positions whose result the leading rank (`step.first`) has logged."""
    excused: bool = False
    """Whether the job may end with an error, because a rank was waited for in vain or dropped, or a save failed."""
    holders_lost: bool = False
    """Whether the state is lost. The job may then fail loudly; to exit 0 it must still run the code after each call."""

    @property
    def may_fail(self) -> bool:
        return self.excused or self.holders_lost


class World(NamedTuple):
    """The whole state of a modelled training job: its processes, crew, saved states and remaining faults."""

    budgets: Budgets
    script: Script | None = None
    processes: tuple[Process | int, ...] = ()
    """The process of each rank, or the exit code of a rank that has ended for good."""
    members: frozenset[int] = frozenset()
    """The ranks of the current iteration; some may be dead."""
    joins: int = 0
    """A stand-in for the iteration number that grows only when ranks join: only the order of joins matters."""
    reached: int = 0
    """The job's published progress: 0, 1 after any update or result, or `BEYOND_ALL` once it must not start over."""
    ending: Ending | None = None
    checkpoint: Saved | None = None
    rescued: Saved | None = None
    refused: bool = False
    """Whether a rank has ended the job by LoopRuleError."""
    ghost: Ghost = Ghost()

    @property
    def may_start_over(self) -> bool:
        """Whether the job has made so little progress that it may restart from scratch if no rank holds the state."""
        assert self.script is not None
        return self.reached <= self.script.start_over_until and self.reached < BEYOND_ALL

    def living(self) -> dict[int, Process]:
        """Return the running processes, by rank."""
        return {rank: each for rank, each in enumerate(self.processes) if isinstance(each, Process)}

    def of(self, rank: int) -> Process:
        """Return the running process of `rank`, which must have one."""
        process = self.processes[rank]
        assert isinstance(process, Process)
        return process

    def put(self, rank: int, process: Process | int) -> World:
        """Return a copy of the job's state in which `rank` runs `process`; an int is the exit code of an ended rank."""
        return self._replace(processes=(*self.processes[:rank], process, *self.processes[rank + 1 :]))

    def but(self, rank: int, **fields: Any) -> World:
        """Return a copy of the job's state in which the given fields of the rank's process are replaced."""
        return self.put(rank, self.of(rank)._replace(**fields))

    def note(self, **fields: Any) -> World:
        """Return a copy of the job's state with new values in `ghost`, the history that only property checks read."""
        return self._replace(ghost=self.ghost._replace(**fields))

    def require(self, holds: object, name: str, wrong: str) -> World:
        """Check a property: return this state if `holds` is true, and otherwise a copy that records a violation.

        `name` is the property, such as "T1", and `wrong` is the error message. Only the first violation is kept.
        """
        return self if holds or self.ghost.wrong else self.note(wrong=(name, wrong))

    def changes(self, after: World) -> Iterator[str]:
        """Yield a line for each change from this state to `after`, for printing a counterexample."""
        for rank, now in enumerate(after.processes):
            if _told(now) != (self.processes and _told(self.processes[rank])):
                yield f"rank {rank}: {_told(now)}"
        for name in ("ending", "checkpoint", "rescued"):
            if getattr(self, name) != (new := getattr(after, name)):
                yield f"{name}: {getattr(new, 'copy', new)}"

    def spend(self, budget: str) -> World:
        """Return a copy of the job's state with 1 deducted from the fault or restart count `budget`, e.g. "crashes"."""
        left = self.budgets._replace(**{budget: getattr(self.budgets, budget) - 1})
        if budget != "restarts":
            left = left._replace(in_all=left.in_all - 1) if left.in_all > 1 else Budgets(restarts=left.restarts)
            # More of one kind than of all together would make states differ that have the same future.
            left = left._replace(**{kind: min(getattr(left, kind), left.in_all) for kind in _KINDS})
        return self._replace(budgets=left)


def _told(process: Process | int) -> str:
    if isinstance(process, int):
        return f"exit code {process}"
    now = process.machine
    return f"{now.phase.name}, call {now.call}, {now.freshness.name.lower()} at position {now.position}"

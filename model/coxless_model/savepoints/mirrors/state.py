"""The state of a job. Each machine has one rank, so a *part* of a savepoint is the number of a rank."""

from collections.abc import Hashable
from typing import Any, NamedTuple

from coxless_model.checker.system import Action

GUARDS = {
    "only_committed": "M1",
    "only_whole": "M1",
    "two_keepers": "M2",
    "keepers_stay": "M2",
    "fetch_first": "M2",
    "ask_store": "M3",
    "mirror_first": "M4",
    "keep_older": "M4",
    "leave_last": "M4",
    "same_tick": "M5",
    "other_slots": "M6",
    "detach_slots": "M6",
    "manifest_last": "M7",
    "use_checkpoint": "M7",
    "drop_older": "M8",
    "keep_candidate": "M9",
    "await_write": "M9",
    "rescue": "M9",
    "rescue_held": "M9",
    "look_in_folder": "M9",
    "pull_deadline": "M10",
    "write_deadline": "M10",
    "kill_deadline": "M10",
    "setup_deadline": "M10",
    "doubt_memory": "M11",
    "confirm_upload": "M12",
    "keep_rescued": "M12",
    "confirm_exit": "M12",
    "follow_no": "L1",
    "repeat_abort": "L1",
}
"""Each guard, and the property that breaks without it."""
# Where a machine is. One that is AWAY lives and has its memory, but the crew goes on without it.
ABSENT, AWAY, RECOVERING, TRAINING = "absent", "away", "recovering", "training"
WHOLE, PULLING, MIRRORED, FAILED = "whole", "pulling", "mirrored", "failed"
# A vote is one of these, or the tick that a yes means. The crew does not see that tick.
READY, NO, HALT, ADMIT = "ready", "no", "halt", "admit"
START, WAIT, LOAD, STOP, FAIL = "start", "wait", "load", "stopped", "failed"
COMMIT, FINISH = "commit", "finished"
ENDINGS = (STOP, FAIL, FINISH)
# What a machine may wait for in vain.
PULL, WRITE, KILL, SET_UP = "mirror", "checkpoint", "kill", "set-up"
NOBODY = -1
"""In `Plan.uploads`: the folder has that part."""
EDITION = 2
"""The first is that of the traces of 0.4.0: it has no candidates, no last write and no stalls."""


class Saved(NamedTuple):
    tick: int
    start: int
    ranks: int

    def __str__(self) -> str:
        return f"tick {self.tick} of start {self.start}"


class Copy(NamedTuple):
    """What a machine has of a savepoint. A mirror refers to the own slot, so a write there tears both."""

    saved: Saved
    parts: frozenset[int] = frozenset()
    committed: bool = True
    in_free_slots: bool = False
    """The next round writes its memory."""
    torn: bool = False
    """Only the properties read this."""

    def __str__(self) -> str:
        return f"parts {sorted(self.parts)} of {self.saved}{', undecided' * (not self.committed)}{', torn' * self.torn}"


class Candidate(NamedTuple):
    """A round that was whole on a machine when the start ended."""

    saved: Saved
    part: int
    before: int
    """The machine whose part it has to mirror."""


class Machine(NamedTuple):
    at: str = ABSENT
    copies: tuple[Copy, ...] = ()
    leaving: bool = False
    informed: bool = True
    """It has learnt the last decision."""
    was_away: bool = False
    """Since its last start."""
    has_trained: bool = False
    """Kept only while some machine was or may be left behind."""
    passed: int = 0
    """The last boundary that its rank has left."""
    round: int = 0
    """The tick of its round, if it has one."""
    phase: str = ""
    aborted: int = 0
    untold: bool = False
    """Some machine has not answered its abort."""
    candidate: Candidate | None = None
    has_plan: bool = False
    """It has read the plan of this iteration."""
    writes: tuple[Copy, ...] = ()
    """The write that runs, and one that waits for it."""
    uploaded: Saved | None = None
    """A candidate whose hand-over has begun."""
    ending: str = ""
    """How the job ends, once that is certain."""
    stalled: str = ""
    broken: bool = False

    def becomes(self, at: str, copies: tuple[Copy, ...], **fields: Any) -> Machine:
        """The machine in another phase, with only what outlives a start and a plan."""
        kept = {
            name: getattr(self, name) for name in ("leaving", "writes", "ending", "stalled", "broken", "has_trained")
        }
        return Machine(at, copies, **kept | fields)

    def copy(self, saved: Saved | None) -> Copy | None:
        return next((each for each in self.copies if each.saved == saved), None)

    def parts(self, saved: Saved | None) -> frozenset[int]:
        return copy.parts if (copy := self.copy(saved)) else frozenset()

    def without(self, saved: Saved) -> tuple[Copy, ...]:
        return tuple(each for each in self.copies if each.saved != saved)

    def having(self, copy: Copy) -> tuple[Copy, ...]:
        return tuple(sorted((*self.without(copy.saved), copy)))


class Placed(NamedTuple):
    part: int
    sources: tuple[int, ...]
    keepers: tuple[int, ...]


class Plan(NamedTuple):
    action: str
    machines: tuple[int, ...]
    saved: Saved | None = None
    parts: tuple[Placed, ...] = ()
    departures: tuple[int, ...] = ()
    uploads: tuple[int, ...] = ()
    """The machine that writes each part to the folder at once: in a hand-over, or to complete a checkpoint."""

    @property
    def completes(self) -> bool:
        return NOBODY in self.uploads

    def written_by(self, machine: int) -> frozenset[int]:
        return frozenset(each.part for each in self.parts if each.keepers[0] == machine)

    def kept_by(self, machine: int) -> frozenset[int]:
        return frozenset(each.part for each in self.parts if machine in each.keepers)


class Decision(NamedTuple):
    counts: bool
    goes_on: bool
    """The members are the same, and none has ended the start."""


class Budgets(NamedTuple):
    crashes: int = 0
    """A machine is lost with its memory."""
    restarts: int = 0
    """A new machine takes a free place."""
    suspicions: int = 0
    """A machine is left behind, and may rejoin."""
    hangs: int = 0
    """A rank fails."""
    failed_votes: int = 0
    """A write, a pull or a fetch fails, or a rank passes a boundary."""
    lost_replies: int = 0
    """Some machines miss an abort."""
    leaves: int = 0
    """A machine gets SIGTERM."""
    stalls: int = 0
    """A mirror or a write stands still, the storage drops a write, a set-up hangs, or a rank survives SIGKILL."""


class Ghost(NamedTuple):
    """What only the properties read."""

    commits: tuple[Saved, ...] = ()
    last: Saved | None = None
    """The savepoint that was last committed or resumed."""
    holders: frozenset[int] = frozenset()
    """The machines that took part when its redundancy was last restored."""
    tolerated: int = -1
    """How many more of them may be lost. Below 0 nothing is promised."""
    resized: bool = False
    wrong: tuple[tuple[str, str], ...] = ()
    """The properties that a step has violated, and how."""
    writers: tuple[int, ...] = ()
    """The machines that have written the candidate of the last plan."""
    newest: int = 0
    """The last tick that all machines have written, unless a machine was lost since, or that round has failed."""


class Job(NamedTuple):
    machines: tuple[Machine, ...]
    members: tuple[int, ...]
    votes: tuple[int | str, ...]
    budgets: Budgets
    decision: Decision | None = None
    """Until all have learnt it, and so is `plan`."""
    plan: Plan | None = None
    ring: tuple[int, ...] = ()
    """The machines of the start, by rank."""
    start: int = 0
    patient: bool = False
    """The next plan may wait for more machines."""
    trial: bool = False
    """The next plan may move each rank to the next machine."""
    progress: bool = False
    """The store says that a savepoint was committed."""
    upload: Copy | None = None
    """The parts in the folder that have no manifest yet, in the first edition."""
    checkpoint: Copy | None = None
    ended: bool = False
    ghost: Ghost = Ghost()
    edition: int = EDITION
    stored: tuple[Copy, ...] = ()
    """The parts in the folder that have no manifest yet."""
    unwritten: bool = False
    """A write has failed."""
    rescued: Saved | None = None
    outcome: str = ""
    success: Saved | None = None
    """The savepoint of a job that exits with 0."""

    @property
    def present(self) -> tuple[int, ...]:
        return tuple(each for each in self.members if self.machines[each].at in (RECOVERING, TRAINING))

    def put(self, who: int, machine: Machine) -> Job:
        return self._replace(machines=(*self.machines[:who], machine, *self.machines[who + 1 :]))

    def change(self, who: int, **fields: Any) -> Job:
        return self.put(who, self.machines[who]._replace(**fields))

    def vote(self, who: int, vote: int | str) -> Job:
        return self._replace(votes=(*self.votes[:who], vote, *self.votes[who + 1 :]))

    def spend(self, budget: str) -> Job:
        return self._replace(budgets=self.budgets._replace(**{budget: getattr(self.budgets, budget) - 1}))

    def saved_at(self, tick: int) -> Saved:
        return Saved(tick, self.start, len(self.ring))


Move = tuple[Action, Job]


def move(who: int, name: str, after: Job, result: Hashable = None) -> Move:
    return Action(who, name, None, result), after

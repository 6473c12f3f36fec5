"""The phases, the state and the events of the training state machine.

A *call* is a trainer call in the user's script (see `Kind`). An *attempt* is one run of the loop body. A *holder* is a
rank with the job's current training state. The *journal* lists the completed calls, for restarted ranks to skip.
"""

from enum import Enum, IntEnum
from typing import NamedTuple


class Phase(Enum):
    """The action that is due next. In SCRIPT, COMPUTE and SETTLED the user's code runs; in the others the driver."""

    SCRIPT = "run the script, outside of any call"
    VOTE = "vote, and learn the next iteration; the first vote joins the crew"
    RESTORE = "nobody holds the state: look for a checkpoint, or for the end of the job"
    RENDEZVOUS = "make the process group, and exchange the status"
    WAIT = "wait for ranks that are being restarted"
    CATCH_UP = "send the journal to the ranks whose script is at an earlier call"
    SKIP = "answer this call from the journal"
    SYNC = "compare the replicas, and send the state to those that lack it"
    BEGIN = "take the snapshot of a step"
    COMPUTE = "run the loop body"
    REDUCE = "all-reduce the gradients"
    APPLY = "make the optimizer's step"
    APPLIED = "tell the observers"
    SETTLED = "run what follows the decision on an attempt"
    ROLL_BACK = "restore the snapshot"
    WORK = "do what the call is for, or end its loop"
    COMPLETE = "write the call into the journal"
    FAIL = "raise the error"
    EXITED = "the script has ended"


class Freshness(IntEnum):
    """How up to date this rank's copy of the training state is."""

    TORN = 0
    """Partly overwritten, so it matches no committed step. It is never sent or saved."""
    FRESH = 1
    """The initial state, as the script has built it."""
    STALE = 2
    """Trained or loaded, but not known to be the job's current state."""
    CURRENT = 3


class Kind(IntEnum):
    """The kind of a trainer call in the user's script. All ranks make the same calls in the same order."""

    LOOP = 0
    EVALUATE = 1
    ONCE = 2
    SUM = 3
    CLOSE = 4


class Ballot(Enum):
    """This rank's vote on the present iteration."""

    UNUSED = "nothing was tried in it yet"
    NO = "no"
    UPDATE = "yes: the gradients are reduced"
    WORK = "yes: the work of the call is done"


class Need(Enum):
    """Which ranks must take part in the retry of a failed collective in the loop body, for its result to be right."""

    ROSTER = "the ranks that began the attempt"
    ANYBODY = "any participants"


class Waiting(IntEnum):
    """Where the participants wait for a rank that is being restarted. Each level includes those before it."""

    NEVER = 0
    IN_COLLECTIVES = 1
    BETWEEN_CALLS = 2


class Failure(Enum):
    """The reason why this rank raises an error instead of continuing."""

    STATE_LOST = "no participant has a state to go on from"
    OTHER_CALL = "its script makes another call than the others"
    PART_MISSING = "a rank that has a part of the sum is gone"
    FIRST_LOST = "the first participant is gone, and has not finished its script"
    REFUSED = "another rank has found that the loop breaks a rule"


class Status(NamedTuple):
    """What a rank sends to the other ranks at a rendezvous. All fields are integers, most of them from `State`."""

    rank: int
    freshness: int
    since: int
    call: int
    kind: int
    total: int
    position: int
    gap: int
    stopped: int
    reach: int
    floor: int
    waits: int
    """Whether the rank waits for the restart of another rank."""
    suspended: int
    """The number of the failed collective in which its loop body is suspended, counted from 1; otherwise 0."""
    resumable: int
    """Whether the present participants can complete that collective."""
    owns: int
    """Whether the rank believes that it writes the logs and files after the last trainer call (`State.owner`)."""


class Verdict(Enum):
    """What the participants do after a rendezvous."""

    LOST = "nobody has a state to go on from"
    SPLIT = "some make another call, and have to leave"
    CATCH_UP = "some are at an earlier call"
    WAIT = "a rank is missing"
    GIVE_UP = "the suspended attempt cannot be resumed"
    GO = "go on"


class Plan(NamedTuple):
    """The outcome of a rendezvous, the same on all participants."""

    verdict: Verdict
    source: Status
    """The status of the rank whose training state and progress in the script the other ranks adopt."""
    first: int
    """The longest-serving rank."""
    gap: bool = False
    """Whether this is the first rendezvous after a trainer call: the source and its up-to-date peers have `gap` set."""
    overwrite: bool = False
    """Whether the script may have made the ranks' weights differ. Ranks that differ then receive the source's state."""
    juniors: bool = False
    """Whether some ranks joined later than others, so that the variables of their scripts may differ."""
    uneven: bool = False
    """Whether some ranks have reached the `total` of their loop, and others have not."""


class State(NamedTuple):
    """The state of one rank's training state machine. `transition` depends only on this and on the event."""

    rank: int
    waiting: Waiting = Waiting.NEVER
    phase: Phase = Phase.SCRIPT

    freshness: Freshness = Freshness.FRESH
    position: int = 0
    """The global step of this rank's training state."""
    dirty: bool = False
    """Whether a run of the loop body has begun, and is neither applied nor rolled back."""

    call: int = 0
    """The number of trainer calls (loops, `evaluate`, `once`, sums) that the script has completed."""
    kind: Kind | None = None
    """The kind of the present trainer call; None between calls."""
    total: int = 0
    """The global step at which the present training loop ends; 0 in any other trainer call."""
    behind: bool = False
    """Whether the script has yet to skip trainer calls that the job has completed. Such a rank is not up to date."""
    interrupted: bool = False
    """Whether the last trainer call has ended with an exception."""
    stopped: bool = False
    """Whether the last trainer call was a loop that the script has left by `break`."""
    overruled: bool = False
    """Whether this rank left a loop by `break` and was put back into it, before any other rank passed that `break`."""
    reach: int = 0
    """How many collectives the last loop body at this global step has reached, the one at its end included."""
    gap: bool = False
    """True from the end of a trainer call until a rendezvous shows that the ranks have finished the code after it."""
    owner: int = -1
    """The rank that writes logs and files in the code after the last trainer call; -1 if unknown."""
    roster: frozenset[int] = frozenset()
    """The ranks that began the present run of the loop body, or ended the last trainer call."""
    need: Need | None = None
    """While the loop body waits for the retry of a failed collective, the ranks that the retry needs; else None."""

    number: int = 0
    """The number of the present iteration."""
    ranks: frozenset[int] = frozenset()
    """The ranks that take part in that iteration."""
    newcomers: frozenset[int] = frozenset()
    """If no rank has the current training state, the ranks that were not in the previous iteration. Otherwise empty."""
    since: int = 0
    """The iteration since which this rank has taken part without interruption."""
    listed: bool = False
    """Whether the crew's last decision lists this rank as having the current training state."""
    orphaned: bool = False
    """Whether the crew lists no rank with the current training state, and this rank has yet to seek a checkpoint."""
    floor: int = 0
    """The lowest global step from which the job may resume after losing its state. A lower one hides lost progress."""
    detached: bool = False
    """Whether this rank finishes alone: the training is complete, and the crew is unreachable or has ended."""
    expected: frozenset[int] = frozenset()
    """The ranks worth waiting for: those that have taken part, except after a wait for them has timed out."""
    ballot: Ballot = Ballot.NO
    witnesses: frozenset[int] = frozenset()
    """The ranks that must take part in the next iteration too, for this rank's committed vote to take effect."""
    grouped: bool = False
    """Whether the process group can be reused: it has served an update, and the membership is unchanged."""
    plan: Plan | None = None
    failure: Failure | None = None

    @property
    def holds(self) -> bool:
        """Whether this rank has the job's current training state."""
        return self.freshness is Freshness.CURRENT

    @property
    def ready(self) -> bool:
        """Whether this rank votes yes in this iteration."""
        return self.ballot in (Ballot.UPDATE, Ballot.WORK)

    @property
    def first(self) -> bool:
        """Whether this rank had been in the job longest at the last rendezvous, and so writes the logs and files."""
        return self.plan is not None and self.plan.first == self.rank


# --- Events from the user's script


class Called(NamedTuple):
    """Event: the script begins a trainer call, such as a loop or `evaluate`."""

    kind: Kind
    total: int = 0


class Continued(NamedTuple):
    """Event: the script asks for the loop's next item, so the loop body or the code after a decision has ended."""

    reach: int = 0
    """How many collectives the loop body has reached: see `State.reach`."""


class Left(NamedTuple):
    """Event: the script has left the training loop, by `break` or by an exception."""

    by_error: bool
    reach: int = 0
    """How many collectives the loop body has run."""


class Suspended(NamedTuple):
    """Event: a collective in the loop body has failed, and the body waits for it to be retried."""

    need: Need
    reach: int
    """The number of that collective in the loop body, counted from 1."""


# --- Events that report the outcome of a phase's action


class Decided(NamedTuple):
    """Event: the vote is over, and the ranks have agreed on the next iteration and its participants."""

    number: int
    ranks: frozenset[int]
    stayed: frozenset[int]
    """The ranks whose same process also took part in the previous iteration."""
    holders: frozenset[int]
    """The ranks that have the job's current training state."""
    committed: bool
    rejoined: bool
    same_epoch: bool


class Refused(NamedTuple):
    """Event: the vote is over, and a rank has ended the job by LoopRuleError. What was voted on does not count."""


class Restored(NamedTuple):
    """Event: this rank has looked for a checkpoint. The job must not resume from a global step below `floor`."""

    floor: int


class Met(NamedTuple):
    """Event: the rendezvous is complete. `rows` has the status of each participant."""

    rows: tuple[Status, ...]


class Waited(NamedTuple):
    """Event: the wait for restarting ranks is over. `in_vain` are those that have not come back."""

    in_vain: frozenset[int]


class Behind(NamedTuple):
    """Event: this rank has received or loaded a list of completed trainer calls, which its script has yet to skip.

    With `detached`, the job has already ended, so this rank finishes its script alone.
    """

    detached: bool = False


class Skipped(NamedTuple):
    """Event: a trainer call that the job had already completed was skipped, and has returned its recorded result.

    `owner`, the rank that writes logs and files, is set only if that was the job's last completed call, and the
    training state at its end was loaded.
    """

    call: int
    position: int
    stopped: bool
    owner: int | None
    roster: frozenset[int]


class CaughtUp(NamedTuple):
    """Event: the script has skipped all completed trainer calls, and has reached that of the other ranks."""

    call: int


class Began(NamedTuple):
    """Event: the rollback snapshot is taken, and the loop body can run.

    `roster` has the ranks that share the batch. If this rank replays a body that others wait in, it is their roster.
    """

    roster: frozenset[int]


class Reduced(NamedTuple):
    """Event: the gradients are all-reduced.

    `early` means that the loop body went on after `step.average()`, where the longest-serving rank may have written
    files.
    """

    early: bool
    unanimous: bool = False
    """Whether every rank's vote is needed, since the backend may return stale numbers when a peer aborts."""


class Loading(NamedTuple):
    """Event, in any phase: the training state is about to be overwritten, and is unusable until `Loaded`."""


class Loaded(NamedTuple):
    """Event: a training state of global step `position` was loaded.

    With `holds` it counts as the job's current state, since the script loads it on every up-to-date rank.
    """

    position: int
    holds: bool = False


class Applied(NamedTuple):
    """Event: the optimizer has stepped, and `position` is the new global step."""

    position: int


class Done(NamedTuple):
    """Event: the action of the present phase has succeeded, and has no result."""


class Failed(NamedTuple):
    """Event: a collective has failed."""


class Raised(NamedTuple):
    """Event: an exception has ended the action of the present phase.

    `unreachable` means that the store or the other ranks have timed out, or are gone.
    """

    unreachable: bool = False


Event = (
    Called
    | Continued
    | Left
    | Suspended
    | Decided
    | Refused
    | Restored
    | Met
    | Waited
    | Behind
    | Skipped
    | CaughtUp
    | Began
    | Reduced
    | Loading
    | Loaded
    | Applied
    | Done
    | Failed
    | Raised
)

"""What happens to a launcher. Times are in seconds, and local ranks count from 0."""

from enum import Enum, auto
from typing import NamedTuple

from coxless._internal.codec import message
from coxless.launcher.identity import Line
from coxless.launcher.records import Machine
from coxless.savepoints.entropy import Entropy
from coxless.savepoints.faults import Raised
from coxless.savepoints.launcher.lifecycle.notices import Notice, Obstacle, Status
from coxless.savepoints.launcher.lifecycle.planning import Fallback, Limits
from coxless.savepoints.machine import Saved
from coxless.savepoints.records import Plan, Report


class Config(NamedTuple):
    """What the user has asked for."""

    limits: Limits
    alone: bool = False
    """The job has one machine, and can get no other."""
    every: int | None = None
    checkpoints: bool = False
    grace: float = 10.0
    silence: float = 10.0
    """The time after which a link counts as cut."""
    stall_timeout: float | None = None
    setup_timeout: float | None = None
    backs_up: bool = False
    """The rescue folder is on a disk, and on another one than the checkpoint folder."""
    line: Line = ()
    entropy: Entropy = ()
    """See `Report.entropy`."""
    resume_from: str = ""
    checkpoint_interval: float | None = None
    """Seconds from the beginning of one periodic checkpoint to that of the next."""
    keep: int | None = None
    keep_every: int | None = None
    """The period of the permanent checkpoints, in steps."""


class RankStatus(NamedTuple):
    """A rank's numbers on the shared page. See `messages`."""

    tick: int = 0
    boundary: int = 0
    step: int = 0
    in_loop: int = 0
    ready: int = 0
    signalled: int = 0
    in_training: int = 0
    past_set_up: int = 0
    attached: bool = False
    running: bool = False


class Process(NamedTuple):
    """What the operating system and its own messages say of a rank's process."""

    code: int | None = None
    """As `Popen.returncode`; None while it is not reaped."""
    pids: tuple[int, ...] = ()
    """Its own, or after its end those that are left of its process group."""
    printed: Raised | None = None
    """An error in its stderr."""
    finished: bool = False
    stopped: bool = False
    exiting: bool = False
    waited: int = 0
    """The microseconds that it has spent in collectives. See `messages.WAITED`."""
    at_prompt: bool = False
    """It waits for the user's input."""
    tracked_code: int | None = None
    """If it is a wrapper: the exit code of the tracked process behind it, once that has ended."""


class View(NamedTuple):
    """The crew's present iteration. Its first member makes the plans."""

    me: Machine
    members: tuple[str, ...]
    epoch: str = ""
    crew: str = ""
    """Its generation, which no crew in another store has."""


class Decision(NamedTuple):
    """How an iteration has ended. Unless this launcher has `missed` it, all that took part see the same."""

    committed: bool
    """All of its members have voted yes."""
    same_members: bool = True
    all_run: bool = True
    """No member has said that its ranks have ended."""
    missed: bool = False
    joined: bool = False
    moved: bool = False
    """It was missed only because the store has moved. No commit has been made without this launcher."""
    store_lost: bool = False
    """Members are missing, and the store has lost its data. They may have gone on without this launcher."""


# --- Time, and the user


@message
class Sampled:
    """The clock and the shared page were read. It has no effects: the next event acts on it."""

    now: float
    ranks: tuple[RankStatus, ...]


@message
class Tick:
    """Only time has passed."""


@message
class Protected:
    """The script is known to keep savepoints."""

    config: Config
    started: bool
    """The ranks run already."""


@message
class StopRequested:
    """SIGTERM. It comes again if the grace is shortened."""

    grace: float


@message
class Closed:
    """No rank runs any more, and the launcher has to end."""


@message
class Cancelled:
    """A second signal: the launcher has to end at once."""


@message
class Fatal:
    """The job cannot train."""

    reason: str


# --- The ranks


@message
class Polled:
    """The supervisor has looked at the processes."""

    processes: tuple[Process, ...]
    raised: tuple[tuple[int, Raised], ...] = ()
    """By rank, in the order of their arrival."""
    refusal: str = ""
    drilled: bool = False
    timeout: float = 0.0
    """Of the script's collectives; 0 if it is not known."""
    standby_pending: bool = False
    """A restart has to wait: for the standby, or until the savepoints have left the memory."""
    stalled: tuple[int, ...] = ()
    """The ranks of the whole job that `health.stalls` has named as holding it up."""
    was_suspended: bool = False
    """Ctrl-Z has stopped the launcher and its ranks since the last poll."""


@message
class Charged:
    """The backoff before the culprit's restart; None if it has none left."""

    delay: float | None


@message
class Asked:
    """A rank is at a boundary, and waits for a `Granted`."""

    rank: int
    tick: int
    step: int
    wanted: bool = True
    """It wants a savepoint here, even if none is due."""
    final: bool = False
    """The training ends here."""


@message
class Copied:
    """A rank has ended its copy."""

    rank: int
    failure: str = ""
    place: str = ""
    pause: float = 0.0
    size: int = 0


@message
class BytesRead:
    """A rank has got bytes of its savepoint from another machine."""


@message
class RankLoaded:
    """A rank has read its share, and waits while `hangs.awaits_readers`."""

    rank: int


@message
class Fingerprinted:
    """All ranks here have ended the step after a savepoint."""

    number: int


# --- The crew's thread


@message
class CrewIdle:
    """The thread asks for a `CrewTask`."""


@message
class Joined:
    """Ends `Join`."""

    view: View


@message
class Decided:
    """Ends `Vote`."""

    decision: Decision
    view: View


@message
class Reported:
    """Ends `SendReport` on the first member."""

    reports: tuple[Report, ...]


@message
class FolderOpened:
    """Ends `OpenFolder`."""

    fallback: Fallback


@message
class Planned:
    """Ends `SendPlan`, and `SendReport` on the other members."""

    plan: Plan


@message
class TaskDone:
    """Ends any other task."""

    status: Status | None = None
    """The answer to a notice."""
    cost: float = 0.0
    """Of a mirror: see `interval.mirror_cost`."""
    size: int = 0
    """The bytes that were fetched or loaded."""


class Trouble(Enum):
    """What the failure of a task means."""

    TRANSIENT = auto()
    DAMAGED = auto()
    """The checkpoint is."""
    FATAL = auto()


@message
class TaskFailed:
    """The task has raised an error."""

    reason: str
    trouble: Trouble = Trouble.TRANSIENT
    obstacle: Obstacle | None = None
    """Why another machine has refused a notice."""


@message
class TaskMoved:
    """The task has made progress."""


@message
class Interrupted:
    """The task was given up, since `tasks.is_interrupted`."""


@message
class VoteNeeded:
    """A member has voted no or is gone, or the store was away. A running task was given up."""


@message
class JoinerSeen:
    """A new machine waits for the next iteration."""


@message
class QuorumLost:
    """The launcher waits, since it cannot tell whether other machines go on with the job."""


@message
class CrewLost:
    """This launcher cannot take part any more."""

    reason: str
    superseded: bool = False
    obsolete: bool = False
    """Others seem to have gone on, so it must not write to the checkpoint folder."""
    finished: bool = False
    """The store says that they have finished this very job."""


# --- The other launchers


@message
class ControlIdle:
    """The thread of the notices asks for a `ControlTask`."""


@message
class Answered:
    """Ends that task. The status is None if some machine has not answered."""

    status: Status | None


@message
class Received:
    """A notice has come. `control.answer` gives the answer, after the next `Sampled`."""

    start: str
    notice: Notice


@message
class LinkProbed:
    """How long the probe of the link to the machine before this one has taken; None if it has succeeded."""

    start: str
    failed_after: float | None


# --- The writers


@message
class WriteMoved:
    """A write has made progress."""

    number: int
    released: bool = False
    """It reads the slots no longer."""
    silent_bytes: int = 0
    """The size of a call that begins now and reports no progress, such as a flush."""


@message
class WriteEnded:
    """The thread of a write has returned."""

    number: int
    failure: str = ""
    location: str | None = None
    """Of the checkpoint, if the storage has confirmed its commit."""
    newest: Saved | None = None
    """What `Order.read_only` has found."""
    is_fatal: bool = False
    """Whether no retry can succeed, as when another job owns the checkpoint folder."""


@message
class RoomMeasured:
    """Answers `MeasureRoom`."""

    number: int
    fits: bool


TaskResult = Joined | Decided | Reported | FolderOpened | Planned | TaskDone | TaskFailed | Interrupted | VoteNeeded
Event = (
    (Sampled | Tick | Protected | StopRequested | Closed | Cancelled | Fatal)
    | (Polled | Charged | Asked | Copied | BytesRead | RankLoaded | Fingerprinted)
    | (CrewIdle | TaskResult | TaskMoved | JoinerSeen | QuorumLost | CrewLost)
    | (ControlIdle | Answered | Received | LinkProbed)
    | (WriteMoved | WriteEnded | RoomMeasured)
)

"""What a launcher's drivers have to do."""

from enum import StrEnum, auto
from typing import NamedTuple

from coxless._internal.codec import message
from coxless.launcher.records import Machine
from coxless.savepoints.launcher.lifecycle.notices import Notice
from coxless.savepoints.machine import Saved
from coxless.savepoints.records import Ending, Part, Past, Plan, Report


class Target(StrEnum):
    """A folder."""

    CHECKPOINT = auto()
    RESCUE = auto()


class Order(NamedTuple):
    """What to write. Without parts, the checkpoint is only completed from those in the folder."""

    target: Target
    saved: Saved
    parts: tuple[Part, ...]
    remote: tuple[tuple[Part, Machine], ...] = ()
    """Those of the parts that are read from another machine."""
    periodic: bool = False
    fingerprints: bool = False
    """Write only the fingerprints of the step after it."""
    permanent: bool = False
    """The checkpoint stays for good, so only a stop cancels its write."""
    read_only: bool = False
    """Write nothing, and look for the job's newest checkpoint."""


# --- At once, under the lock


@message
class Granted:
    """Answer a rank at its boundary."""

    rank: int
    step: int
    waited: float
    slot: int | None = None
    number: int = 0


@message
class OpenSlots:
    """The ranks' slots hold a whole part."""

    saved: Saved
    part: Part
    slot: int


@message
class DetachSlots:
    """Later rounds get new memory. The copies keep theirs."""


@message
class Recount:
    """Give the ranks that stand at a step the first machine's number for it."""

    old: int
    new: int


@message
class BeginStart:
    """Give the next start its place in the job."""

    plan: Plan
    part: Part


@message
class RetireStart:
    """Close the page and the connections of a start, and make a new page."""

    writers: tuple[tuple[int, int], ...]
    """The rank and slot of each unfinished copy. A process that has escaped the kill may still write there."""


@message
class Committed:
    """Report a savepoint."""

    saved: Saved
    at: float
    size: int
    pause: float


@message
class NotCommitted:
    """Report a round that has failed."""

    step: int
    reason: str


@message
class Adopted:
    """Report that the job goes on from a savepoint that no round here has written."""

    saved: Saved | None
    loaded: bool


@message
class TellPlan:
    """Report what a plan says."""

    plan: Plan
    first: bool
    """This machine has taken part in no start."""


@message
class BeginWrite:
    """Start a thread that writes."""

    number: int
    order: Order


@message
class TellWrite:
    """Report that a checkpoint is complete, or why its write has failed."""

    order: Order
    seconds: float
    location: str | None
    failure: str = ""
    next_try: float | None = None
    """Seconds until the next checkpoint is due, if the training goes on."""


@message
class TellRescue:
    """Tell the user how to go on from the rescue folder."""

    order: Order
    backup: bool = False
    interim: bool = False
    retries: bool = False
    """Whether the write to the checkpoint folder is still being retried."""


@message
class DiscardBackup:
    """Delete a savepoint from the rescue folder, as `evidence` allows."""

    saved: Saved


@message
class MeasureRoom:
    """Answer with `RoomMeasured` whether so many bytes fit into memory."""

    number: int
    size: int


@message
class Warn:
    """Log a warning."""

    text: str


# --- By the supervisor's thread, after `Polled` or `Charged`


@message
class StartRanks:
    """Start a process for each rank."""

    rendezvous: tuple[str, int]
    again: bool
    culprit: int | None


@message
class Kill:
    """Send SIGKILL to a rank's process group."""

    rank: int


@message
class DumpStacks:
    """Report a hung rank, and have it print its stacks."""

    rank: int
    reason: str


@message
class Abandon:
    """Wait no longer for a rank's processes."""

    rank: int


@message
class Charge:
    """Count a failure as this rank's, and answer with `Charged`."""

    rank: int


@message
class EndRanks:
    """No rank is started again."""

    result: Ending
    traceback: tuple[int, str] | None
    """To be printed, with the rank that has raised the error."""


# --- By the crew's thread, after `CrewIdle`. One runs at a time, and may block


@message
class Join:
    """Join the crew."""


@message
class Vote:
    """Vote on the crew's iteration, and wait for its end."""

    ok: bool
    runs: bool = False
    """Despite a no, the ranks here go on. At the job's end: the state is in this machine's rescue folder."""
    number: int | None = None
    """Of the savepoint that a yes commits."""


@message
class Send:
    """Send a notice to one machine of the start, or with `peer` None to all, this one included."""

    start: str
    notice: Notice
    peer: Machine | None = None


@message
class Pull:
    """Copy a part from another machine: as a mirror into this slot, or with None into new memory."""

    saved: Saved
    part: Part
    peer: Machine
    slot: int | None = None


@message
class SendReport:
    """Probe the links to these machines, put the report into the store, and wait for all reports or for the plan."""

    report: Report
    peers: tuple[Machine, ...]


@message
class OpenFolder:
    """Take the checkpoint folder over, and find what there is to fall back on."""

    past: Past


@message
class SendPlan:
    """Put the plan into the store."""

    plan: Plan


@message
class CheckFolder:
    """Verify that this machine can write to the checkpoint folder that the job has taken."""

    job: str
    joins: bool = False
    """The job has trained without this machine, so a failure does not end it."""


@message
class Load:
    """Read parts of a checkpoint."""

    name: str
    saved: Saved
    parts: tuple[Part, ...]


@message
class Probe:
    """See that these machines can be reached."""

    peers: tuple[Machine, ...]


@message
class Listen:
    """Serve the rendezvous of the ranks."""


@message
class Leave:
    """Leave the crew. ending: of the job, if all members end it."""

    ending: Ending | None


# --- By the thread of the notices, after `ControlIdle`


@message
class SendFingerprints:
    """Give the next machine those of a savepoint, so that a replacement of this one can check its resume."""

    start: str
    number: int
    peer: Machine


ProcessEffect = StartRanks | Kill | DumpStacks | Abandon | Charge | EndRanks
CrewTask = Join | Vote | Send | Pull | SendReport | OpenFolder | SendPlan | CheckFolder | Load | Probe | Listen | Leave
ControlTask = Send | SendFingerprints
Effect = (
    (Granted | OpenSlots | DetachSlots | Recount | BeginStart | RetireStart | BeginWrite | DiscardBackup | MeasureRoom)
    | (Committed | NotCommitted | Adopted | TellPlan | TellWrite | TellRescue | Warn)
    | (ProcessEffect | CrewTask | ControlTask)
)
Effects = list[Effect]
"""Those of one transition. Its helpers append to it, and return the new state."""

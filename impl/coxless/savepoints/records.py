"""What the launchers tell each other through the store, as JSON."""

from enum import StrEnum, auto
from typing import NamedTuple

from coxless.launcher.identity import Identity, Line
from coxless.launcher.records import Machine
from coxless.savepoints.entropy import Entropy
from coxless.savepoints.interval import FaultHistory
from coxless.savepoints.machine import Saved


class Part(NamedTuple):
    """The ranks of a savepoint that one machine has run. Their slots are copied together."""

    first: int
    stop: int


class Copy(NamedTuple):
    """What a machine has of one savepoint."""

    saved: Saved
    parts: tuple[Part, ...]
    committed: bool = True
    """False: its round is open, or the machine has missed the decision."""


class Candidate(NamedTuple):
    """A round that was whole on a machine when the start ended. If it was on all, the next plan takes it over."""

    saved: Saved
    part: Part
    place: str
    """Where the script was."""


class Failure(NamedTuple):
    """Why the ranks of a machine have ended, as far as its launcher can tell."""

    member: str
    rank: int
    reason: str
    identity: str = ""
    """Equal for the same error at the same place; "" for a signal."""
    lateness: int = 0
    """Of several failures, the one with the lowest is the likeliest cause."""
    delay: float | None = 0.0
    """The backoff (s) if it is the cause; None: the rank has no restart left."""
    step: int = 0
    boundary: int = 0
    """The tick of the rank's last boundary before an error, at which the next start takes a savepoint; or 0."""
    advice: str = ""
    """Follows the reason if the job ends of it."""


class Outcome(StrEnum):
    """How a job ends."""

    FINISHED = auto()
    FAILED = auto()
    STOPPED = auto()


class Ending(NamedTuple):
    """That a job ends."""

    outcome: Outcome
    reason: str = ""


class Trial(NamedTuple):
    """A start in which each rank runs on another machine, to see whether a failure moves with it."""

    failure: str
    suspects: tuple[str, ...]
    step: int


class Past(NamedTuple):
    """What the job remembers. Each machine keeps that of the last plan that was committed."""

    job: str
    """A unique name, under which the job owns its checkpoint folder."""
    plans: int = 0
    machines: int = 0
    """Of the last start, and so is `size`."""
    size: int = 0
    errors: tuple[str, ...] = ()
    """The identities of the latest failures."""
    culprit: str = ""
    """The member that has caused the last one."""
    trial: Trial | None = None
    refused: tuple[tuple[int, str], ...] = ()
    """Numbers of ranks with which the script cannot train, and why."""
    damaged: tuple[tuple[str, str], ...] = ()
    """Checkpoints, and what is wrong with them."""
    identity: Identity | None = None
    entropy: Entropy = ()
    earlier_faults: FaultHistory = FaultHistory()
    """Of the launches before this one."""
    completed: Saved | None = None
    """The last checkpoint that the machines have tried to complete from their memory."""


class Pause(NamedTuple):
    """What a new machine has to know of the time before it, for its log."""

    step: int
    """The last one that a rank has made."""
    seconds: float
    age: float
    """Of the last savepoint (s)."""


class Absence(StrEnum):
    """Why a machine's memory may be older than the job's state."""

    NONE = auto()
    LEFT_BEHIND = auto()
    STORE_LOST = auto()
    """Other machines are missing, and the store no longer knows whether they have gone on."""


class Report(NamedTuple):
    """A machine between two starts."""

    machine: Machine
    past: Past
    copies: tuple[Copy, ...] = ()
    settings: str = ""
    """The flags that have to be equal on all machines."""
    ran: bool = False
    """It took part in the start of its last plan."""
    unplanned: bool = False
    """Its ranks were started before the launcher knew of savepoints, and still run."""
    leaving: bool = False
    waited: float = 0.0
    """Seconds since its last start has ended."""
    failure: Failure | None = None
    refusal: str = ""
    """Why the script cannot train with the number of ranks of that start."""
    ending: Ending | None = None
    unreachable: tuple[tuple[str, str], ...] = ()
    """Members, and how their probes fail."""
    damaged: tuple[tuple[str, str], ...] = ()
    rendezvous_port: int = 0
    pause: Pause | None = None
    candidate: Candidate | None = None
    uploaded: Saved | None = None
    """A candidate whose hand-over has begun. The checkpoint folder may have it."""
    broken: str = ""
    """Why it can start no rank."""
    set_up: float = 0.0
    """Seconds that its first set-up has taken; 0 before that."""
    overrun: float = 0.0
    """The deadline (s) that its last set-up has exceeded."""
    uptime: float = 0.0
    line: Line = ()
    absence: Absence = Absence.NONE
    checkpoints: bool = False
    """It has a checkpoint folder."""
    entropy: Entropy = ()
    """What it gives to ranks that start before the first plan. Empty: it does not start its ranks itself."""
    folder_trouble: str = ""
    """Why this new machine cannot write to the checkpoint folder."""
    holds_lease: bool = False
    """It has just renewed its lease there, so the folder has no outage."""


class Action(StrEnum):
    """What a plan asks for."""

    START = auto()
    WAIT = auto()
    LOAD = auto()
    """Read a checkpoint. The next plan finds it in memory."""
    COMMIT = auto()
    """Mirror the candidate. The next plan finds it committed."""
    END = auto()


class Placed(NamedTuple):
    """Where a part is, and where it has to be. The numbers are places in `Plan.machines`."""

    part: Part
    sources: tuple[int, ...]
    keepers: tuple[int, ...]
    """The first one writes it to a checkpoint."""


class Plan(NamedTuple):
    """What all machines do next. It counts when the crew has committed the iteration in which they have prepared it."""

    action: Action
    past: Past
    machines: tuple[Machine, ...]
    """For a start, in the order of their ranks."""
    saved: Saved | None = None
    parts: tuple[Placed, ...] = ()
    departures: tuple[tuple[str, str], ...] = ()
    """Members that leave, each with the reason why it is left out; "" if it has asked to."""
    note: str = ""
    """What the user is told."""
    delay: float = 0.0
    """Seconds until the start, or until the next plan."""
    cause: Failure | None = None
    ending: Ending | None = None
    checkpoint: str = ""
    rendezvous_port: int = 0
    """Of the first machine, where the ranks meet. 0: the ranks that run already go on."""
    pause: Pause | None = None
    uploads: tuple[tuple[Part, int], ...] = ()
    """Parts that go to the checkpoint folder at once, each with the place of its writer. See `completes`."""
    set_up: float = 0.0
    """The deadline (s) of the start's set-up; 0: none."""
    uptime: float = 0.0
    """Seconds for which the oldest launcher has run."""
    publisher: str = ""
    """The member that publishes the job's figures: the first that knows its earlier faults."""

    @property
    def completes(self) -> bool:
        """Whether the uploads complete a checkpoint that has the lost parts. Other uploads are those of a hand-over."""
        return bool(self.uploads) and not self.departures and self.action is Action.WAIT

    def kept_by(self, machine: Machine) -> tuple[Part, ...]:
        """The parts that a machine has to have."""
        place = self.machines.index(machine)
        return tuple(each.part for each in self.parts if place in each.keepers)

    def written_by(self, machine: Machine) -> tuple[Part, ...]:
        """Those that it writes to a checkpoint."""
        return tuple(each.part for each in self.parts if self.machines[each.keepers[0]] == machine)

"""What the threads of a launcher share in a job of several machines."""

import json
import time
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from coxless.savepoints.cluster.membership import PROGRESS, Membership
from coxless.savepoints.cluster.records import Ending, Failure, Machine, Plan
from coxless.savepoints.cluster.rounds import ClusterRounds
from coxless.savepoints.cluster.transfer import Transfers
from coxless.savepoints.cluster.wire import Wire
from coxless.savepoints.launcher.committer import PUBLISH_EVERY, STATUS
from coxless.savepoints.launcher.faults import Raised
from coxless.savepoints.launcher.holdings import Held, Holdings

_SHOWN = 64
"""`coxless status` gets so many machines."""


class Ranks(Enum):
    """The processes of this machine."""

    UNPLANNED = auto()
    """They were started before the launcher knew of savepoints."""
    DUE = auto()
    """The supervisor is to start them."""
    UP = auto()
    FINISHED = auto()
    DOWN = auto()


class Halt(NamedTuple):
    """That a start is over, on all machines."""

    linger: float = 0.0
    """Seconds for which the ranks may run on, to show whether they come to the same error."""
    rank: int = 0
    timeout: Raised | None = None
    """The error of that rank, if it has waited in vain in a collective."""
    finished: bool = False


@dataclass
class Context:
    """Its attributes need the lock of the holdings."""

    holdings: Holdings[ClusterRounds]
    copies: dict[int, Held] = field(default_factory=dict)
    """By the number of their savepoint."""
    transfers: Transfers = field(default_factory=Transfers)
    start: Plan | None = None
    """The last one."""
    ranks: Ranks = Ranks.DOWN
    halt: Halt | None = None
    failure: Failure | None = None
    refusal: str = ""
    step: int = 0
    """Of the foremost rank here, when the last start has ended."""
    since: float = field(default_factory=time.monotonic)
    """From when the ranks have made no progress."""
    charged: int | None = None
    """The rank here, counted from 0, whose failure has ended the last start."""
    leaving: bool = False
    ending: Ending | None = None
    waiting: str = ""
    """Why the job does not start."""

    def move(self, ranks: Ranks) -> None:
        """Change the phase of the ranks, and wake the threads."""
        with self.holdings.lock:
            self.ranks = ranks
            self.holdings.lock.notify_all()

    def halted(self, halt: Halt) -> bool:
        """Have the supervisor end the ranks. Returns whether that is news."""
        with self.holdings.lock:
            news, self.halt = self.halt is None, self.halt or halt
            self.holdings.lock.notify_all()
            return news


class Contact:
    """A launcher that has joined: its ways to the store and to the others."""

    def __init__(self, context: Context, crew: Membership, wire: Wire, machine: Machine) -> None:
        self.crew, self.wire, self._context, self._machine = crew, wire, context, machine
        self._published_at = 0.0

    @property
    def me(self) -> Machine:
        """This machine. Its name in the crew can change when the store has lost its data."""
        return self._machine._replace(member=str(self.crew.iteration.me))

    def look(self) -> None:
        """As `Membership.look`, and keep the status fresh."""
        if time.monotonic() - self._published_at >= PUBLISH_EVERY:
            self.publish()
        self.crew.look()

    def publish(self, *, ended: bool = False) -> None:
        """Update the metrics. The first member also leaves the job's figures in the store."""
        context, crew, self._published_at = self._context, self.crew.crew, time.monotonic()
        status, start, latest = context.holdings.status(), context.start, context.holdings.latest
        if self.crew.iteration.index == 0:
            status |= {
                "member": self.me.member,
                "ended": ended,
                "world_size": start and start.past.size,
                "full_size": context.holdings.job.world_size,
                "machines": [str(each)[:80] for each in start.machines[:_SHOWN]] if start else [],
                "waiting": context.waiting[:400] or None,
            }
            crew.publish(STATUS, json.dumps(status))
            if latest is not None:
                crew.publish(PROGRESS, str(latest.saved.step))

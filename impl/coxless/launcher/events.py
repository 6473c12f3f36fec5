"""The events of a run, and the policy that decides when a failed rank is restarted."""

import signal
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Protocol

from coxless.protocol.text import printable


class Kind(StrEnum):
    """What can happen in a run."""

    STARTED = "started"
    HUNG = "hung"
    REPLACED = "replaced"
    EXITED = "exited"
    MARKED_DEAD = "marked_dead"
    RESTARTED = "restarted"
    GAVE_UP = "gave_up"
    FINISHED = "finished"
    STORE_STARTED = "store_started"
    STORE_DIED = "store_died"
    STORE_RESTARTED = "store_restarted"
    STORE_LOST = "store_lost"
    STOPPING = "stopping"
    REGROUPING = "regrouping"
    STANDBY_READY = "standby_ready"
    STANDBY_LOST = "standby_lost"
    SAVEPOINTS = "savepoints"
    """Something about the savepoints of a script that calls `coxless.track`. See `Event.name`."""


NEVER_JOINED = "it never joined the crew"
"""The `detail` of an event about the end of a process that was never a member."""
WARM, COLD = "from the standby", "cold"
"""The `detail` of a restart. The reason follows "cold", for the first rank."""


@dataclass(frozen=True)
class Event:
    """Something that happened to a rank, to the store, or to the run (then `rank` is None)."""

    kind: Kind
    at: float
    """time.monotonic() of this process, in seconds."""
    rank: int | None = None
    pid: int | None = None
    restarts: int = 0
    """How many times the rank had been restarted by then."""
    code: int | None = None
    """The exit code, if the process ended by itself."""
    signal: int | None = None
    """The signal that ended the process."""
    detail: str = ""
    event: str = ""
    """Of the kind SAVEPOINTS: its name."""
    replica: int | None = None
    """With `--sharded`: the replica that it is about. None for the job's store."""

    @property
    def name(self) -> str:
        """Its name among all events of a crew (`coxless.events`)."""
        if self.event or self.kind.startswith(_HELPERS):
            return self.event or str(self.kind)
        return f"run_{self.kind}" if self.rank is None or self.kind is Kind.REGROUPING else f"rank_{self.kind}"

    def __str__(self) -> str:
        if self.kind is Kind.SAVEPOINTS:
            return printable(self.detail)
        subject = "the run" if self.rank is None else f"rank {self.rank}"
        if self.kind.startswith(_HELPERS):
            subject = f"the {self.kind.partition('_')[0]}"
        if self.replica is not None and self.kind is Kind.REGROUPING:
            return f"replica {self.replica} restarts its ranks together, since one of them has ended"
        if self.replica is not None and self.rank is None:
            subject = f"{subject} of replica {self.replica}".removeprefix("the run of ")
        how = ""
        if self.kind is Kind.EXITED:
            how = f" by {_signal_name(self.signal)}" if self.signal is not None else f" with code {self.code}"
        return f"{subject} {_TEXTS[self.kind]}{how}" + (f": {printable(self.detail)}" if self.detail else "")


class Report(Protocol):
    """Reports an event of the store server or the standby."""

    def __call__(self, kind: Kind, *, pid: int | None = None, detail: str = "") -> None:
        """The arguments are fields of `Event`."""


_HELPERS = ("store", "standby")
_TEXTS = {
    Kind.STARTED: "started",
    Kind.HUNG: "hangs, and is killed",
    Kind.REPLACED: "was taken over",
    Kind.EXITED: "ended",
    Kind.MARKED_DEAD: "is marked dead",
    Kind.RESTARTED: "restarted",
    Kind.GAVE_UP: "will not be restarted",
    Kind.FINISHED: "finished",
    Kind.STORE_STARTED: "started",
    Kind.STORE_DIED: "died",
    Kind.STORE_RESTARTED: "restarted, empty",
    Kind.STORE_LOST: "cannot be restarted",
    Kind.STOPPING: "is being stopped",
    Kind.REGROUPING: "restarts all ranks",
    Kind.STANDBY_READY: "is ready",
    Kind.STANDBY_LOST: "is lost",
}


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:  # a real-time signal
        return f"signal {number}"


@dataclass(frozen=True)
class Exited:
    """A process that failed: what a restart policy decides on."""

    rank: int
    restarts: int
    """How many times the rank has been restarted so far, except after failures that others caused."""
    code: int | None
    signal: int | None
    ran: timedelta
    since: tuple[timedelta, ...] = ()
    """How long ago each of these restarts was. One that is missing here was just now."""
    excused: int = 0
    """0 if the failure is the rank's own. Else other ranks or the store caused it, and it is the n-th such failure
    since the rank last made progress. The supervisor itself ends such a series."""


@dataclass(frozen=True)
class RestartPolicy:
    """Decides whether a rank whose process failed is restarted, and when."""

    max_restarts: int
    """At most so many restarts of each rank. The ranks read it in TORCHELASTIC_MAX_RESTARTS."""
    delay: Callable[[Exited], timedelta | None]
    """The time until the restart; None: the rank is not restarted."""


def backoff(
    restarts: int = 3,
    *,
    first: timedelta = timedelta(seconds=0.5),
    longest: timedelta = timedelta(seconds=30),
    window: timedelta = timedelta(hours=1),
    stable: timedelta | None = None,
) -> RestartPolicy:
    """A policy with exponential backoff: the n-th restart comes after first * 2**(n-1), but at most `longest`.

    Only restarts within the last `window` count, for the limit and for the delay. A job that runs for months can
    therefore crash now and then. Failures that others caused have a backoff of their own, and do not count for the
    limit, unless that is 0.

    Args:
        restarts: the most restarts of a rank within a window; 0 for none.
        first: the delay of the first restart.
        longest: the longest delay.
        window: how long a restart counts.
        stable: a process that has run for so long is restarted at once, unless others caused its failure. It still
            counts for the limit. None: every restart has its delay.

    Raises:
        ValueError: `restarts` is negative.
    """
    if restarts < 0:
        raise ValueError(f"restarts is {restarts}: it must be 0 (no restart) or more")

    def delay_of(exited: Exited) -> timedelta | None:
        recent = exited.restarts - sum(age >= window for age in exited.since)
        if exited.excused and restarts:
            recent = exited.excused - 1
        elif recent >= restarts:
            return None
        elif stable is not None and exited.ran >= stable:
            return timedelta(0)
        delay: timedelta = first * 2 ** min(recent, 30)
        return min(longest, delay)

    return RestartPolicy(restarts, delay_of)

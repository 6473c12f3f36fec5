"""Defines the faults that a test passes to the fixtures `crew` and `differential`, and the results that it gets back.

A fault strikes at a point. Most points are a name, `@`, and the crew's iteration, which counts from 1:

    place.saving@2           the script calls `reached("saving", 2)`
    rank1:train.py:23#4      rank 1 is before the 4th execution of line 23 (`differential` only)
    sign@0                   it has begun to join
    bucket@40                it is about to all-reduce gradients in iteration 40
    averaged@40              it has the averaged gradients, and has not voted
    arrive@40                it has voted, and waits at the barrier
    won@41                   it has decided iteration 41, and nobody else knows

Every step of the protocol and every event of `DataParallel` is a point too. In `differential`, each point starts with
its rank, as in `rank0:place.saving@2`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal


@dataclass(frozen=True)
class Fault:
    """A fault to inject when a rank reaches a named point. Make it with `kill_at` or another function below."""

    kind: Literal["kill_at", "freeze_at", "cut_at", "lose_store_at"]
    point: str
    rank: int | None
    """Whom it strikes; None: the first rank that comes to the point."""
    duration: timedelta = timedelta(0)

    def __str__(self) -> str:
        return f"{self.kind}({self.point!r}{'' if self.rank is None else f', rank={self.rank}'})"


def kill_at(point: str, rank: int | None = None) -> Fault:
    """Return a fault that kills the rank with SIGKILL at `point`. The rank is then restarted."""
    return Fault("kill_at", point, rank)


def freeze_at(point: str, rank: int | None = None, *, duration: timedelta) -> Fault:
    """Return a fault that stops the rank with SIGSTOP at `point`, for `duration`.

    If this is longer than the `heartbeat_timeout` that it gave to `join`, the others go on without it.
    """
    return Fault("freeze_at", point, rank, duration)


def cut_at(point: str, rank: int | None = None) -> Fault:
    """Return a fault that cuts the rank's connections to the store at `point`. It can reconnect at once."""
    return Fault("cut_at", point, rank)


def lose_store_at(point: str, rank: int | None = None) -> Fault:
    """Return a fault that kills the store when the rank reaches `point`, and restarts it empty."""
    return Fault("lose_store_at", point, rank)


places: dict[str, list[Callable[[], object]]] = {}
"""In the process of a rank: what happens at the points that `reached` names."""


def reached(name: str, number: int = 0) -> None:
    """Mark a point in a script where a test can inject a fault: `reached("saving", 2)` is `place.saving@2`."""
    for strike in places.get(f"place.{name}@{number}", ()):
        strike()


Told = dict[str, Any]


class CrewFailed(Exception):
    """A crew did not end as it should."""


@dataclass(frozen=True)
class Ended:
    """The outcome of `run_crew` or `run_plain`. `results` and `output` are indexed by rank."""

    results: tuple[Any, ...]
    """What the function has returned. None for a script, and for a rank that was killed for good."""
    output: tuple[str, ...]
    """What the rank has printed to stdout, in all its processes."""
    events: tuple[Told, ...] = ()
    """The savepoint events that the launcher logged, if the job has savepoints. Each has its name under "event"."""


RunCrew = Callable[..., Ended]
"""The type of the fixture `crew`. Its arguments are those of `coxless_traces.testkit.crew.run_crew`."""

RunTorchrun = Callable[..., Ended]
"""The type of the fixture `torchrun`. Its arguments are those of `coxless_traces.testkit.crew.run_plain`."""


@dataclass(frozen=True)
class Compared:
    """The runs that a passing differential test made. Each entry names one, such as `kill at rank0:arrive@5`."""

    tried: tuple[str, ...]
    """The runs in which the fault struck."""
    loud: tuple[str, ...]
    """Those of them that ended with an exit code other than 0, which `allow_failure` allows."""
    missed: tuple[str, ...]
    """The runs that never reached their fault's point, because it is a step of the protocol that depends on a race."""


RunDifferential = Callable[..., Compared]
"""The type of the fixture `differential`. See `coxless_traces.testkit.differential.runs.run_differential`."""

"""What has happened to the savepoints of a job, for the log, the events and `coxless status`."""

import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from coxless.metrics.catalogue import ITERATION, ITERATIONS, SAVEPOINT_AGE, SAVEPOINT_INTERVAL
from coxless.metrics.counts import COUNTS
from coxless.savepoints.faults import Fault

Report = Callable[..., None]
"""Takes the name of an event, its rank or None, a sentence, and the fields by name."""
_SHOWN = 20
"""`coxless status` gets so many faults, the latest."""
_SHOWN_REASON = 200
"""And so many characters of each reason. One may take 12 bytes as JSON, and a published text has at most 64 KiB."""
_RATE_SAMPLES = 20


class Taken(NamedTuple):
    """A committed savepoint."""

    step: int
    at: float
    """On time.monotonic()."""
    size: int
    """The bytes of all ranks."""


class _Outage(NamedTuple):
    since: float
    step: int


class _Steps:
    """Each rank's step, from samples of the page. It feeds the metrics, since the ranks count nothing themselves."""

    def __init__(self) -> None:
        self.positions: list[int] = []
        self.began: float | None = None
        """When all ranks first trained, on time.monotonic()."""
        self.moved_at = time.monotonic()
        self._moves: deque[tuple[float, int]] = deque(maxlen=_RATE_SAMPLES)
        """When the foremost rank was first seen at a step, since all ranks have begun or resumed."""

    @property
    def rate(self) -> float | None:
        """Steps per second of the foremost rank; None before its first step."""
        if len(self._moves) < 2:
            return None
        (since, first), (until, last) = self._moves[0], self._moves[-1]
        return (last - first) / (until - since)

    def begin(self, step: int) -> None:
        self.positions, self.moved_at = [step] * len(self.positions), time.monotonic()
        self.began = self.began or self.moved_at
        self._moves.clear()
        self._moves.append((self.moved_at, step))

    def sample(self, positions: Sequence[int], first: int) -> None:
        now = time.monotonic()
        self.positions = self.positions or [self._moves[0][1] if self._moves else 0] * len(positions)
        for rank, step in enumerate(positions):
            if step > self.positions[rank]:
                if self._moves:  # else the step may be that of a checkpoint
                    COUNTS.add(ITERATIONS, first + rank, [step - self.positions[rank]])
                self.positions[rank], self.moved_at = step, now
            COUNTS.tell(ITERATION, first + rank, self.positions[rank])
        if self._moves and max(positions) > self._moves[-1][1]:
            self._moves.append((now, max(positions)))


class History:
    """The caller holds a lock. Times are in seconds."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self.latest: Taken | None = None
        self._count = self._failures = 0
        self._faults: deque[dict[str, Any]] = deque(maxlen=_SHOWN)
        self._outage: _Outage | None = None
        self._inherited: _Outage | None = None
        self._inherited_age = 0.0
        self._steps = _Steps()
        self.resumed_at = 0
        """The step of the savepoint that the present start has resumed."""
        self.costs: list[tuple[float, int]] = []
        """Of each outage: its seconds, and the steps that were repeated."""
        self.refusal: str | None = None
        """Why the last round has failed, unless a later one was committed."""
        self.unwritten = ""
        """The error of the last write that has failed."""

    @property
    def has_trained(self) -> bool:
        """Whether all ranks of some start have entered a tracked loop."""
        return self._steps.began is not None

    def committed(self, taken: Taken, pause: float) -> None:
        """The crew has committed a savepoint."""
        self.latest, self._count, self.refusal = taken, self._count + 1, None
        size = f"{taken.size / 2**20:.1f} MiB" if taken.size >= 2**20 else f"{taken.size / 2**10:.0f} KiB"
        text = f"savepoint at step {taken.step}: {size}, after a pause of {1e3 * pause:.1f} ms"
        self._report("savepoint_committed", None, text, position=taken.step, seconds=round(pause, 6), size=taken.size)

    def failed(self, step: int, reason: str) -> None:
        """A round has ended without a savepoint."""
        self.refusal = reason[:_SHOWN_REASON]
        self._report("savepoint_failed", None, f"no savepoint at step {step}: {reason}", position=step, reason=reason)

    def fault(self, fault: Fault, step: int, since: float) -> None:
        """A start has failed, at this step of its foremost rank. since: from when it has made no progress."""
        self._failures += 1
        outage = self._outage or self._inherited or _Outage(since, step)
        self._outage = outage._replace(step=max(step, outage.step))
        # At the fault: the time that it has taken to notice it and to end the ranks counts as pause.
        age = None if self.latest is None else round(max(since - self.latest.at, 0.0), 3)
        savepoint = self.latest and self.latest.step
        facts = {"position": step, "reason": fault.reason[:500], "savepoint": savepoint, "age": age}
        shown = {"rank": fault.rank, "reason": fault.reason[:_SHOWN_REASON], "seconds": None, "repeated": None}
        self._faults.append(facts | shown)
        when = f"after step {step}, " if step else ""  # a script that tracks nothing counts no steps
        kept = "There is no savepoint"
        if self.latest:
            kept = f"The last savepoint is that of step {self.latest.step}, {age:.1f} s old"
        text = f"{when}rank {fault.rank} {fault.reason.rstrip('. ')}. {kept}"
        self._report("rank_failed", fault.rank, text, **facts)

    def standstill(self, step: int, since: float) -> tuple[int, float, float]:
        """The arguments of `inherit`, after a start that has ended at this step and time."""
        outage, now = self._outage or self._inherited or _Outage(since, step), time.monotonic()
        return max(step, outage.step), now - outage.since, now - self.latest.at if self.latest else 0.0

    def inherit(self, step: int, seconds: float, age: float) -> None:
        """This machine joins a job that has stood at a step for some seconds, with a savepoint of this age."""
        self._inherited = _Outage(time.monotonic() - seconds, step)
        self._inherited_age = age

    def inherit_faults(self, failures: int, faults: Sequence[dict[str, Any]]) -> None:
        """Take over the record of a launcher that has seen more faults, unless one is being recovered from."""
        if failures >= self._failures and self._outage is None:
            self._failures, self._faults = failures, deque(faults, maxlen=_SHOWN)

    def adopted(self, taken: Taken | None) -> None:
        """The job goes on from a savepoint of other machines or of a checkpoint."""
        self.latest, self._inherited_age = taken and taken._replace(at=taken.at - self._inherited_age), 0.0

    def running(self, step: int) -> None:
        """All ranks of a start train, from this step on."""
        self._steps.begin(step)
        self._inherited = None
        if (outage := self._outage) is not None:
            pause, repeated, self._outage = time.monotonic() - outage.since, max(outage.step - step, 0), None
            facts = {"seconds": round(pause, 3), "repeated": repeated}
            self._faults[-1].update(facts)
            self.costs.append((round(pause, 3), repeated))
            again = "1 step is" if repeated == 1 else f"{repeated} steps are"
            where = f"resumed at step {step}" if step else "begun the training again"
            text = f"all ranks have {where}, after a pause of {pause:.1f} s: {again} repeated"
            self._report("savepoint_resumed", None, text, position=step, **facts)

    def sample(self, positions: Sequence[int], interval: float | None, first: int = 0) -> dict[str, Any]:
        """Update the metrics with each rank's present step, and return this part of `coxless status`.

        interval: between two savepoints, unless it is fixed in steps. first: the lowest rank of this machine.
        """
        steps, latest = self._steps, self.latest
        steps.sample([max(step, latest.step if latest else 0) for step in positions], first)  # a new page has zeros
        if (since := latest.at if latest else steps.began) is not None:
            COUNTS.tell(SAVEPOINT_AGE, None, since)
        if interval is not None:
            COUNTS.tell(SAVEPOINT_INTERVAL, None, interval)
        now = time.monotonic()
        return {
            "positions": list(steps.positions),
            "rate": steps.rate,
            "still": round(now - steps.moved_at, 3),
            "interval": interval,
            "latest": latest and {"position": latest.step, "age": round(now - latest.at, 3), "size": latest.size},
            "committed": self._count,
            "refusal": self.refusal,
            "failures": self._failures,
            "faults": list(self._faults),
            "restarting": self._outage and round(now - self._outage.since, 3),
        }

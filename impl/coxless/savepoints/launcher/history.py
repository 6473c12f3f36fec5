"""What has happened to the savepoints of a job: the figures for the interval, and the words for everybody else."""

import time
from collections import deque
from collections.abc import Callable
from statistics import median_low
from typing import Any, NamedTuple

from coxless.savepoints.interval import interval
from coxless.savepoints.launcher.faults import Fault

Report = Callable[..., None]
"""Takes the name of an event, its rank or None, a sentence, and the fields by name."""
_SHOWN = 20
"""`coxless status` gets so many faults, the latest."""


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


class History:
    """The caller holds a lock. Times are in seconds."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._began = time.monotonic()
        self._pauses: deque[float] = deque(maxlen=3)
        self.latest: Taken | None = None
        self._count = self._failures = 0
        self._faults: deque[dict[str, Any]] = deque(maxlen=_SHOWN)
        self._outage: _Outage | None = None

    @property
    def pause(self) -> float:
        """What a savepoint costs the slowest rank."""
        return median_low(self._pauses) if self._pauses else 0.0

    def interval(self) -> float:
        """The time from the latest savepoint to the next."""
        return interval(self.pause, time.monotonic() - self._began, self._failures)

    def committed(self, taken: Taken, pause: float) -> None:
        """The crew has committed a savepoint."""
        self.latest, self._count = taken, self._count + 1
        self._pauses.append(pause)
        text = f"savepoint at step {taken.step}: {taken.size / 2**20:.1f} MiB, after a pause of {1e3 * pause:.1f} ms"
        self._report("savepoint_committed", None, text, position=taken.step, seconds=round(pause, 6), size=taken.size)

    def failed(self, step: int, reason: str) -> None:
        """A round has ended without a savepoint."""
        self._report("savepoint_failed", None, f"no savepoint at step {step}: {reason}", position=step, reason=reason)

    def fault(self, fault: Fault, step: int, since: float) -> None:
        """A start has failed, at this step of its foremost rank. since: from when it has made no progress."""
        self._failures += 1
        outage = self._outage or _Outage(since, step)
        self._outage = outage._replace(step=max(step, outage.step))
        age = None if self.latest is None else round(time.monotonic() - self.latest.at, 3)
        facts = {
            "position": step,
            "reason": fault.reason[:500],
            "savepoint": self.latest and self.latest.step,
            "age": age,
        }
        self._faults.append({"rank": fault.rank, **facts, "seconds": None, "repeated": None})
        kept = (
            f"is that of step {self.latest.step}, {age:.1f} s old" if self.latest else "is missing: none was taken yet"
        )
        text = f"after step {step}, rank {fault.rank} {fault.reason}. The last savepoint {kept}"
        self._report("rank_failed", fault.rank, text, **facts)

    def running(self, step: int) -> None:
        """All ranks of a start train, from this step on."""
        if (outage := self._outage) is not None:
            pause, repeated, self._outage = time.monotonic() - outage.since, max(outage.step - step, 0), None
            facts = {"seconds": round(pause, 3), "repeated": repeated}
            self._faults[-1].update(facts)
            again = "1 step is" if repeated == 1 else f"{repeated} steps are"
            text = f"all ranks have resumed at step {step}, after a pause of {pause:.1f} s: {again} repeated"
            self._report("savepoint_resumed", None, text, position=step, **facts)

    def status(self) -> dict[str, Any]:
        """The part of `coxless status` that it knows."""
        now, latest = time.monotonic(), self.latest
        return {
            "savepoint": latest and {"position": latest.step, "age": round(now - latest.at, 3), "size": latest.size},
            "savepoints": self._count,
            "pause": round(self.pause, 6),
            "failures": self._failures,
            "faults": list(self._faults),
            "restarting": self._outage and round(now - self._outage.since, 3),
        }

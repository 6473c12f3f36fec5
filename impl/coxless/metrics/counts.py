"""The numbers of this process: what has happened to its ranks since it began."""

import os
import threading
from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from coxless.events import listeners
from coxless.metrics.catalogue import PARTICIPANTS, Key, Metric, Numbers, additions
from coxless.metrics.sharing import leave


class Counts:
    """Totals, which only grow, and the present state. Several threads may use it."""

    def __init__(self) -> None:
        """Begin at zero."""
        self.begin()

    def begin(self) -> None:
        """Forget everything. A fork does: its parent has done that, and may have held the lock in another thread."""
        self._lock = threading.RLock()  # reentrant: a signal handler may log an event
        self._totals: Numbers = {}
        self._states: Numbers = {}
        self._rank: int | None = None
        """The rank of events that name none."""
        self.of_savepoints = False
        """This process is a launcher whose crew makes an iteration for each savepoint. Those are no rank's pace."""

    def add(self, metric: Metric, rank: int | None, amounts: Sequence[float], label: str = "") -> None:
        """Add to a counter, or take values into a histogram."""
        new: dict[str, float] = {"sum" if metric.buckets else "": sum(amounts)}
        if metric.buckets:
            places = Counter(bisect_left(metric.buckets, amount) for amount in amounts)
            new |= {str(place): number for place, number in places.items()}
        with self._lock:
            for part, amount in new.items():
                key = Key(metric.name, rank if metric.of_rank else None, label, part)
                self._totals[key] = self._totals.get(key, 0.0) + amount

    def tell(self, metric: Metric, rank: int | None, value: float = 1.0, label: str = "") -> None:
        """Say what the present state of a rank is, instead of what was said before."""
        told = Key(metric.name, rank if metric.of_rank else None, label)
        with self._lock:
            self._rank = rank if self._rank is None else self._rank
            self._states = {key: old for key, old in self._states.items() if key[:2] != told[:2]} | {told: value}

    def event(self, name: str, details: Mapping[str, Any]) -> None:
        """Count an event. `coxless run` learns of it at once, since the process may end right after it."""
        if name == "job_starting":
            self.tell(PARTICIPANTS, None, details["world_size"])
        more = list(additions(name, details))
        for metric, label, amount in more:
            self.add(metric, self._rank if details["rank"] is None else details["rank"], [amount], label)
        if more:
            self.share()

    def copy(self) -> tuple[Numbers, Numbers]:
        """Return the totals and the states."""
        with self._lock:
            return dict(self._totals), self._states

    def share(self) -> None:
        """Leave the numbers for `coxless run`, if it asks for them."""
        with self._lock:  # else an older copy could replace a newer one
            leave(self._totals, self._states)


COUNTS = Counts()
"""Those of this process."""
listeners.append(COUNTS.event)
os.register_at_fork(after_in_child=COUNTS.begin)

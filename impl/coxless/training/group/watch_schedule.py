"""When a rank that waits in a collective asks the crew for trouble."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

WATCH_AFTER = 0.05
"""Seconds of waiting until any trouble ends a collective: a healthy one is over by then."""
WATCH_EVERY = 0.1
"""Seconds between two questions."""
SOONEST, PER_RANK = 0.005, 0.001
"""Seconds: no question comes sooner, nor sooner than PER_RANK for each participant."""
_REMEMBERED, _OUTLIERS = 16, 2


class WatchSchedule:
    """Asks soon where a wait is unusual, since a killed process keeps its sockets open until its memory is freed.

    A wait is unusual when it takes twice as long as the last ones, but for a few. So the steady state asks no more
    than with WATCH_AFTER and WATCH_EVERY alone.
    """

    def __init__(self, size: int) -> None:
        """For a group of so many participants."""
        self._soonest = max(SOONEST, size * PER_RANK)
        self._waits = deque([0.0] * _REMEMBERED, maxlen=_REMEMBERED)

    def note(self, seconds: float) -> None:
        """A wait has taken so long."""
        self._waits.append(seconds)

    @property
    def usual(self) -> float:
        """Twice the longest recent wait (s), without the outliers. A longer wait suggests a fault."""
        return 2 * sorted(self._waits)[-1 - _OUTLIERS]

    def pauses(self) -> Iterator[tuple[float, bool]]:
        """For one wait: the seconds until each question, and whether it comes before WATCH_AFTER.

        Only a death counts then. A peer may vote no just after its part of a collective that is about to complete.
        """
        waited = max(self._soonest, self.usual)
        if waited >= WATCH_AFTER:
            yield WATCH_AFTER, False
        else:
            yield waited, True
            while (pause := max(self._soonest, waited / 2)) < WATCH_EVERY:
                waited += pause
                yield pause, waited < WATCH_AFTER
        while True:
            yield WATCH_EVERY, False

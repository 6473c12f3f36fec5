"""The schedule on which a rank that waits in a collective polls the crew for faults."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

WATCH_AFTER = 0.05
"""After this many seconds of waiting, any fault aborts a collective: a healthy one has ended by then."""
WATCH_EVERY = 0.1
"""Seconds between polls."""
SOONEST, PER_RANK = 0.005, 0.001
"""No poll comes before SOONEST seconds, nor before PER_RANK seconds times the number of ranks."""
_REMEMBERED, _OUTLIERS = 16, 2


class WatchSchedule:
    """Polls for faults early in an unusually long wait, since a killed process closes its sockets late.

    That happens only once its memory is freed. A wait is unusual if it takes twice as long as all but a few recent
    ones. So the steady state polls no more often than with WATCH_AFTER and WATCH_EVERY alone.
    """

    def __init__(self, size: int) -> None:
        """Starts without a history, for a group of `size` ranks."""
        self._soonest = max(SOONEST, size * PER_RANK)
        self._waits = deque([0.0] * _REMEMBERED, maxlen=_REMEMBERED)

    def note(self, seconds: float) -> None:
        """Records how long a wait for a collective has taken."""
        self._waits.append(seconds)

    @property
    def usual(self) -> float:
        """Twice the longest recent wait (s), without the outliers. A longer wait suggests a fault."""
        return 2 * sorted(self._waits)[-1 - _OUTLIERS]

    def pauses(self) -> Iterator[tuple[float, bool]]:
        """Yields the seconds until each poll of one wait, and whether that poll comes before WATCH_AFTER.

        An early poll acts only on a death: a peer may vote no just after its part of a collective that will complete.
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

"""The schedule on which a rank that waits in a collective polls the crew for faults."""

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
        """Starts a schedule of polls for faults, with no waits recorded yet, for a process group of `size` ranks."""
        self._soonest = max(SOONEST, size * PER_RANK)
        self._waits = deque([0.0] * _REMEMBERED, maxlen=_REMEMBERED)

    def note(self, seconds: float) -> None:
        """Records how long a wait for a collective has taken."""
        self._waits.append(seconds)

    @property
    def usual(self) -> float:
        """The seconds that a usual wait for a collective may take: twice the longest recent wait, without outliers.

        A longer wait suggests a fault.
        """
        return 2 * sorted(self._waits)[-1 - _OUTLIERS]

    def pauses(self) -> Iterator[tuple[float, bool]]:
        """Yields, for one wait in a collective, the seconds to pause before each poll for faults, and an `early` flag.

        A poll is early if it comes before WATCH_AFTER seconds. The caller should then abort only for a dead rank: a
        peer that has voted against the step may have done its part of this collective first. The iterator never ends.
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

"""Logs an outage of the store in two lines, one at its start and one at its end, however many connections notice it."""

import logging
import math
import threading
import time

from coxless.events import happened

logger = logging.getLogger(__name__)


class Outage:
    """The state of the store as the log has told it, shared by the connections of one crew."""

    def __init__(self, level: int = logging.WARNING, *, rank: int | None = None) -> None:
        """rank: whose connections these are. None: an outage is logged, and is no event."""
        self._level = level
        self._rank = rank
        self._lock = threading.Lock()
        self._since: float | None = None
        self._ended = 0.0

    def noticed(self, where: str, since: float, reason: str) -> None:
        """Log that the store is away, unless the log says so already.

        A connection that sleeps may notice an outage long after the others have found the store again. So a question
        from before the end of the last outage belongs to that outage.

        Args:
            where: The address of the store.
            since: When the store was asked, on time.monotonic().
            reason: Why the store counts as away.
        """
        with self._lock:
            if self._since is not None or since <= self._ended:
                return
            self._since = since
        self._tell("store_away", "the store at %s is away (%s): waiting for it", where, reason)

    def over(self, where: str) -> None:
        """Log that the store at `where` is back, if the log says that it is away."""
        with self._lock:
            since, self._since = self._since, None
            if since is None:
                return
            self._ended = time.monotonic()
        seconds = self._ended - since
        self._tell("store_back", "the store at %s is back, after %.1f s", where, seconds, seconds=round(seconds, 3))

    def moved(self, where: str) -> None:
        """End the outage, since another store has taken the place of this one, and log no further one."""
        self.over(where)
        self._ended = math.inf

    def _tell(self, event: str, message: str, *arguments: object, **details: object) -> None:
        if self._rank is None:
            logger.log(self._level, message, *arguments)
        else:
            happened(event, logger, self._level, message, *arguments, rank=self._rank, **details)

"""Logs an outage of the store in two lines, one at its start and one at its end, however many connections notice it."""

import logging
import math
import threading
import time

from coxless.events import happened

logger = logging.getLogger(__name__)

WARN_AFTER = 30.0
"""The most seconds that a rank waits for the store or for another rank before it logs a warning."""


class Outage:
    """Logs the start and the end of each store outage once, for all connections of a crew that share it."""

    def __init__(self, level: int = logging.WARNING, *, rank: int | None = None) -> None:
        """Set up the logging of store outages at the logging level `level`.

        With `rank`, the rank that owns the connections, an outage's start and end are also emitted as events
        (`coxless.events`).
        """
        self.first = True
        """Whether this rank warns of an outage on behalf of the crew.

        Other ranks log at INFO until the outage has lasted WARN_AFTER, and then warn too: they may be cut off alone, or
        the first rank may have died with the store.
        """
        self._level = level
        self._is_loud = False
        self._rank = rank
        self._lock = threading.Lock()
        self._since: float | None = None
        self._ended = 0.0

    def noticed(self, where: str, since: float, reason: str) -> None:
        """Log that the store does not answer, once for each outage.

        If another rank warns for the job (`self.first` is False), this one logs at INFO. It logs again, at the level
        given to `__init__`, when it is called `WARN_AFTER` seconds or more into the outage. A call whose `since` is
        before the end of the last outage is ignored: an idle connection may notice an outage long after the others.

        Args:
            where: The address of the store.
            since: When the unanswered request was sent, on time.monotonic().
            reason: Why the store counts as unreachable.
        """
        with self._lock:
            if since <= self._ended:
                return
            is_new, was_loud = self._since is None, self._is_loud
            if self._since is None:
                self._since = since
            is_loud = self._is_loud = was_loud or self.first or time.monotonic() - self._since >= WARN_AFTER
        message = f"the store at {where} is away ({reason}): waiting for it"
        if is_new:
            self._tell("store_away", "%s", message, loud=is_loud)
        elif is_loud and not was_loud:
            logger.log(self._level, "%s", message)

    def over(self, where: str) -> None:
        """Log that the store at `where` is back, if an outage was logged."""
        with self._lock:
            since, self._since = self._since, None
            if since is None:
                return
            self._ended, was_loud, self._is_loud = time.monotonic(), self._is_loud, False
        seconds = self._ended - since
        self._tell(
            "store_back",
            "the store at %s is back, after %.1f s",
            *(where, seconds),
            loud=was_loud,
            seconds=round(seconds, 3),
        )

    def moved(self, where: str) -> None:
        """Log a current outage as over, and never log another: the store has moved to a new server, at `where`."""
        self.over(where)
        self._ended = math.inf

    def _tell(self, event: str, message: str, *arguments: object, loud: bool, **details: object) -> None:
        level = self._level if loud else logging.INFO
        if self._rank is None:
            logger.log(level, message, *arguments)
        else:
            happened(event, logger, level, message, *arguments, rank=self._rank, **details)

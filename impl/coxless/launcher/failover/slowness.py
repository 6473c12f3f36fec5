"""How much longer a launcher waits for a store that is slow and not dead.

Before 2.9, torch looks up the name of each connection's peer, and the server answers nobody meanwhile. Each attempt
that is given up adds to that queue, so fixed time limits would never let a crew form. See `stores.resolver`.
"""

import logging
import socket
import time

from coxless.stores.address import is_loopback

logger = logging.getLogger(__name__)

_SLOW_LOOKUP = 0.1
"""Seconds."""
_LOOKUPS = 24
"""About so many the server makes for the connections of one launcher."""
_LONGEST, _LONGEST_FOR_ATTEMPTS = 120.0, 8.0
"""Seconds."""


class Slowness:
    """Any thread may use it."""

    def __init__(self, timeout: float) -> None:
        """timeout: the heartbeat timeout, in seconds."""
        self._timeout, self._moves = timeout, 0
        self._lookup = self._for_lookups = self._for_attempts = 0.0

    @property
    def for_host(self) -> float:
        """The further seconds for which a host waits for its own store, before it moves it."""
        return min(self._for_lookups + self._timeout * (2.0 ** min(max(self._moves - 1, 0), 8) - 1), _LONGEST)

    @property
    def for_calls(self) -> float:
        """See `Guard.slack`."""
        return max(self.for_host, self._for_attempts)

    @property
    def cause(self) -> str:
        """Why the store is slow; "" if that is not known."""
        if not self._for_lookups:
            return ""
        return (
            f"the name server takes {self._lookup:.1f} s for an answer, and torch before 2.9 asks it at each "
            "connection to the store. Repair it, or list the job's machines in /etc/hosts"
        )

    def moved(self) -> None:
        """The store has moved. The limits double with each further move before a crew has formed."""
        self._moves, self._for_attempts = self._moves + 1, 0.0
        if self._moves > 1:
            why = self.cause or "check the load and the network of its host"
            logger.warning(
                "the store has moved again before a crew formed, and gets %.0f s more: %s", self.for_host, why
            )

    def crew_formed(self) -> None:
        """The present store works."""
        self._moves = 0

    def timed_out(self) -> None:
        """A store has accepted a connection, and has not answered in time."""
        self._for_attempts = min(2 * self._for_attempts or 1.0, _LONGEST_FOR_ATTEMPTS)

    def measure(self, address: str, launchers: int) -> None:
        """Time the lookup that torch makes for this IP address. It blocks as long."""
        if is_loopback(address):
            return
        was_slow = bool(self._for_lookups)
        if (seconds := _lookup_time(address)) >= _SLOW_LOOKUP and not was_slow:
            seconds = min(seconds, _lookup_time(address))  # this thread may only have lost its core
        self._lookup, self._for_lookups = seconds, seconds * _LOOKUPS * launchers if seconds >= _SLOW_LOOKUP else 0.0
        if self._for_lookups and not was_slow:
            logger.warning("connections to the store get %.0f s more: %s", self.for_host, self.cause)


def _lookup_time(address: str) -> float:
    began = time.monotonic()
    try:
        socket.getnameinfo((address, 0), socket.NI_NUMERICSERV)
    except OSError:  # torch asks no more after a failure
        return 0.0
    return time.monotonic() - began

"""How much longer a launcher waits for a store that is slow and not dead.

Each attempt to connect that is given up adds to a slow server's queue, so fixed limits would never let a crew form.
"""

from typing import NamedTuple, Self

_LONGEST, _LONGEST_FOR_ATTEMPTS = 120.0, 8.0
"""Seconds."""


class Slowness(NamedTuple):
    """The signs of a slow store. Times are in seconds."""

    timeout: float
    """The heartbeat timeout."""
    moves: int = 0
    """Of the store, since a crew has last formed. The limits double with each but the first."""
    for_attempts: float = 0.0

    @property
    def for_host(self) -> float:
        """The further time for which a host waits for its own store, before it moves it."""
        return min(self.timeout * (2.0 ** min(max(self.moves - 1, 0), 8) - 1), _LONGEST)

    @property
    def for_calls(self) -> float:
        """See `Guard.slack`."""
        return max(self.for_host, self.for_attempts)

    @property
    def cause(self) -> str:
        """What the user can do about a store that keeps moving; "" if it does not."""
        advice = "check the load and the network of its host, and the name server with coxless doctor"
        return f"the store has moved {self.moves} times before a crew formed: {advice}" if self.moves > 1 else ""

    def moved(self) -> Self:
        """After a move of the store."""
        return self._replace(moves=self.moves + 1, for_attempts=0.0)

    def timed_out(self) -> Self:
        """After a store has accepted a connection, and has not answered in time."""
        return self._replace(for_attempts=min(2 * self.for_attempts or 1.0, _LONGEST_FOR_ATTEMPTS))

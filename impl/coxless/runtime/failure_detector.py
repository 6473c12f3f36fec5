"""The failure detector: suspects members by their heartbeats.

It does no I/O. The caller reads the heartbeats and the clock.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from coxless.protocol.values import DEAD, LEFT, Member

ALL_MONITOR = 32
"""In a crew of at most this size, every rank at the barrier reads the heartbeats of the missing members."""
_MONITORS = 8
"""In a larger crew about this many ranks do, and at most twice as many. If all of a thousand ranks read all heartbeats,
the store would have to answer a million times, while it is slow already. Late ranks would become later, and the crew
would not advance."""


@dataclass(slots=True)
class _Seen:
    value: str | None
    at: float
    silent: float
    paused: bool = False


def is_monitor(member: Member, present: Sequence[Member]) -> bool:
    """Return whether this member is one of the few that poll the heartbeats of members missing at the barrier.

    The pollers are the first of `present` and others spread evenly over it, since neighbouring ranks tend to die
    together.

    Args:
        member: The one to ask about. If it is not in `present`, the result is True.
        present: The members that are known to be at the barrier.
    """
    return member not in no_monitors(present)


def no_monitors(present: Sequence[Member]) -> set[Member]:
    """Return those of the members `present` at the barrier that do not poll the heartbeats of missing members.

    In a large job only about eight, evenly spread, do poll, which limits the load on the store.
    """
    return set(present).difference(present[:: max(1, len(present) // _MONITORS)])


class FailureDetector:
    """Suspects that a member is dead if its heartbeat is unchanged for `timeout` seconds, or says "dead" or "left".

    A gap between two reads counts as at most `longest_gap` seconds, so nobody is suspected because the store hung or
    this process was frozen. Heartbeats are only compared for equality, so the hosts' clocks need not agree.
    """

    def __init__(self, *, timeout: float, longest_gap: float) -> None:
        self.timeout = timeout
        self._longest_gap = longest_gap
        self._seen: dict[Member, _Seen] = {}

    def observe(self, member: Member, value: str | None, now: float) -> bool:
        """Record a heartbeat value that was read from the store, and return whether the member is suspected dead.

        Args:
            member: Whose heartbeat it is.
            value: What was read; None when the key is missing.
            now: When it was read, on time.monotonic().

        Returns:
            Whether the member is suspected now.
        """
        if value in (DEAD, LEFT):
            return True
        seen = self._seen.get(member)
        if seen is None or seen.value != value:
            self._seen[member] = _Seen(value, now, 0.0)
            return False
        if not seen.paused:
            seen.silent += min(now - seen.at, self._longest_gap)
        seen.at, seen.paused = now, False
        return seen.silent >= self.timeout

    def pause(self) -> None:
        """Exclude the time until the next heartbeat read from every member's timeout, after a store outage."""
        for seen in self._seen.values():
            seen.paused = True

    def silence(self, member: Member) -> float:
        """Return for how many seconds the member's heartbeat has been seen unchanged, not counting store outages."""
        seen = self._seen.get(member)
        return 0.0 if seen is None else seen.silent

    def forget_all_but(self, members: set[Member]) -> None:
        """Drop the heartbeat history of all members except these."""
        self._seen = {member: seen for member, seen in self._seen.items() if member in members}

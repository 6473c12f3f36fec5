"""The health monitor of a replica. Its leader runs it, so the other replicas evict a hung or cut-off one as a whole."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coxless.runtime.crew import Crew
from coxless.training.health.monitor import Monitor


class ReplicaHealth:
    """Keeps a `Monitor` on the leader's membership in the crew of hosts, and tells the siblings what it finds."""

    def __init__(self, lane: Any, monitor_of: Callable[[Crew], Monitor]) -> None:
        self._lane, self._monitor_of = lane, monitor_of
        self._crew: Crew | None = None
        self._monitor: Monitor | None = None
        self._told_in = 0

    def monitor(self) -> Monitor | None:
        """Return the monitor on the leader, else None. A leader that has joined again gets a new one."""
        if self._lane.leader is not self._crew:
            self._crew = self._lane.leader
            self._monitor = None if self._crew is None else self._monitor_of(self._crew)
        return self._monitor

    def trouble(self) -> str | None:
        """Return why the present iteration cannot complete, or None."""
        if (monitor := self.monitor()) is None or (iteration := self._lane.iteration) is None:
            told: str | None = self._lane.trouble()
        elif (told := monitor.trouble()) is not None and self._told_in != iteration.number:
            self._told_in = iteration.number
            self._lane.relay(told)
        return told

    def links_work(self) -> None:
        """Record that a collective has completed."""
        if self._monitor is not None:
            self._monitor.links_work()

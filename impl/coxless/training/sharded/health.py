"""Runs a replica's health monitor on its leader (local rank 0), so that a hung or cut-off replica is evicted whole."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coxless.runtime.crew import Crew
from coxless.training.health.monitor import Monitor


class ReplicaHealth:
    """Runs a `Monitor` for hangs and cut links on a replica's leader, and relays its findings to the other ranks."""

    def __init__(self, lane: Any, monitor_of: Callable[[Crew], Monitor]) -> None:
        self._lane, self._monitor_of = lane, monitor_of
        self._crew: Crew | None = None
        self._monitor: Monitor | None = None
        self._told_in = 0

    def monitor(self) -> Monitor | None:
        """Return the health monitor on the replica's leader (local rank 0), else None. A rejoin makes a new one."""
        if self._lane.leader is not self._crew:
            self._crew = self._lane.leader
            self._monitor = None if self._crew is None else self._monitor_of(self._crew)
        return self._monitor

    def trouble(self) -> str | None:
        """Return why the present iteration cannot complete, or None. Local rank 0 also tells its replica's ranks."""
        if (monitor := self.monitor()) is None or (iteration := self._lane.iteration) is None:
            told: str | None = self._lane.trouble()
        elif (told := monitor.trouble()) is not None and self._told_in != iteration.number:
            self._told_in = iteration.number
            self._lane.relay(told)
        return told

    def links_work(self) -> None:
        """Tell the health monitor, if this rank has one, that a collective has completed, so the network works."""
        if self._monitor is not None:
            self._monitor.links_work()

"""Runs a replica's health monitor on its leader (local rank 0), so that a hung or cut-off replica is evicted whole."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, NoReturn

from coxless.errors import IterationTimeoutError, StoreUnreachableError
from coxless.runtime.crew import Crew
from coxless.runtime.iteration import Iteration
from coxless.training.group.siblings import Alone
from coxless.training.health.monitor import Monitor

Vote = Callable[[], Iteration]
_TIMEOUTS = IterationTimeoutError, StoreUnreachableError
_TIMED_OUT = "a vote that has timed out"


class ReplicaHealth:
    """Runs a `Monitor` for hangs and cut links on a replica's leader, and relays its findings to the other ranks."""

    def __init__(self, lane: Any, siblings: Alone, monitor_of: Callable[[Crew], Monitor]) -> None:
        self._lane, self._siblings, self._monitor_of = lane, siblings, monitor_of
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

    def advance(self, vote: Vote, monitored: Callable[[Vote], Iteration]) -> Iteration:
        """Call `vote` on all ranks of the replica, and return the next iteration. The leader decides on a timeout.

        It votes through `monitored`, which may repeat the vote. The other ranks repeat it as often, or raise its error.
        """
        siblings, calls = self._siblings, count()

        def repeatable() -> Iteration:
            if next(calls):
                siblings.decide(_TIMED_OUT, bool)
            return vote()

        while siblings.index:
            with suppress(*_TIMEOUTS):
                return vote()
            siblings.decide(_TIMED_OUT, bool)
        try:
            return monitored(repeatable)
        except _TIMEOUTS as error:
            return siblings.decide(_TIMED_OUT, partial(_raise, error))

    def links_work(self) -> None:
        """Tell the health monitor, if this rank has one, that a collective has completed, so the network works."""
        if self._monitor is not None:
            self._monitor.links_work()


def _raise(error: Exception) -> NoReturn:
    raise error

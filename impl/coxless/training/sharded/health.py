"""Runs a replica's health monitor on its leader (local rank 0), so that a hung or cut-off replica is evicted whole."""

import time
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from coxless.errors import IterationTimeoutError
from coxless.runtime.crew import Crew
from coxless.runtime.iteration import Iteration
from coxless.training.driver.replica import Vote
from coxless.training.health.monitor import Monitor

_DELAYED = "leader_delays_the_vote"
"""A key of the replica's own store. It has `Lane.meeting` while the leader delays a vote, and is otherwise empty."""
_SKEW = 2.0
"""Seconds by which the leader's vote may time out later than another rank's."""


class ReplicaHealth:
    """Runs a `Monitor` for hangs and cut links on a replica's leader, and relays its findings to the other ranks."""

    def __init__(self, lane: Any, monitor_of: Callable[[Crew], Monitor]) -> None:
        self._lane, self._monitor_of = lane, monitor_of
        self._crew: Crew | None = None
        self._monitor: Monitor | None = None
        self._told_in, self._is_delayed = 0, False

    def monitor(self) -> Monitor | None:
        """Return the health monitor on the replica's leader (local rank 0), else None. A rejoin makes a new one."""
        if self._lane.leader is not self._crew:
            self._crew = self._lane.leader
            self._monitor = None if self._crew is None else self._monitor_of(self._crew)
        return self._monitor

    def trouble(self) -> str | None:
        """Return why the pending collective with other replicas cannot complete, such as a dead rank; else None.

        Local rank 0 asks its health monitor, and relays the reason to the other ranks of this replica.
        """
        if (monitor := self.monitor()) is None or (iteration := self._lane.iteration) is None:
            told: str | None = self._lane.trouble()
        elif (told := monitor.trouble()) is not None and self._told_in != iteration.number:
            self._told_in = iteration.number
            self._lane.relay(told)
        return told

    def advance(self, cast: Callable[[Vote], Iteration], vote: Vote, *, has_failed: bool) -> Iteration:
        """Vote on whether the iteration commits, as `Replica.advance` says, and return the next iteration.

        The leader (local rank 0) may vote late: after a failure it may look for the cause or sit out an eviction, and
        after a timeout it may vote again. Meanwhile the other ranks repeat their vote on IterationTimeoutError.
        """
        calls = count()

        def lead() -> Iteration:
            if next(calls):
                self._set_delayed(True)
            return vote()

        if self._lane.local.rank:
            return cast(partial(self._follow, vote))
        try:
            self._set_delayed(has_failed)
            return cast(lead)
        finally:
            self._set_delayed(False)

    def _set_delayed(self, is_delayed: bool) -> None:
        if is_delayed != self._is_delayed:
            self._is_delayed = is_delayed
            self._lane.local.publish(_DELAYED, self._lane.meeting if is_delayed else "")

    def _follow(self, vote: Vote) -> Iteration:
        while True:
            try:
                return vote()
            except IterationTimeoutError:
                time.sleep(_SKEW)
                if self._lane.local.published(_DELAYED) != self._lane.meeting:
                    raise

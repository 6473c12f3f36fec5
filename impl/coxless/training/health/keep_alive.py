"""Tells the hang detectors that a state transfer makes progress."""

import time
from collections.abc import Callable

from coxless.errors import CollectiveError
from coxless.protocol.notes import TRANSFER
from coxless.training.group.crew_interface import CrewLike
from coxless.training.health.monitor import Monitor

LONGEST_PAUSE = 1.0
"""The most seconds between two heartbeats during a transfer."""


class KeepAlive:
    """A callback for after each collective of a state transfer, which sends heartbeats. It never waits for the store.

    Fast collectives never poll the crew, so a long series of them would look like a hung loop. A collective that is
    stuck never leads to this call, and ends by its own timeout.
    """

    def __init__(
        self, crew: CrewLike, must_end: Callable[[], str | None], monitor: Callable[[], Monitor | None]
    ) -> None:
        """Sets up the heartbeats that this rank sends to `crew` during a transfer of the training state.

        Both callbacks run after each collective, and must be cheap. `must_end` returns a reason to abort the transfer,
        or None. `monitor` returns the health monitor, if this rank has one, which is told that the network works.
        """
        self._crew, self._must_end, self._monitor = crew, must_end, monitor
        limits = crew.timing.heartbeat_interval, crew.timing.timeout
        self._pause = min([LONGEST_PAUSE, *(limit.total_seconds() / 2 for limit in limits)])
        self._iteration, self._due, self._signs = -1, 0.0, 0

    def __call__(self) -> None:
        """Report that a collective of a state transfer has completed, and send a heartbeat if one is due.

        In a long transfer, the first participant also publishes a progress marker for ranks that wait to be admitted.

        Raises:
            CollectiveError: The callback `must_end` gives a reason to abort, as it does some seconds after SIGTERM.
        """
        if reason := self._must_end():
            raise CollectiveError(reason)
        if (monitor := self._monitor()) is not None:
            monitor.links_work()
        now, iteration = time.monotonic(), self._crew.iteration
        first = iteration.number != self._iteration
        if not first and now < self._due:
            return
        self._iteration, self._due = iteration.number, now + self._pause
        self._crew.send_heartbeat()
        if not first and iteration.index == 0:  # for ranks that wait to be admitted
            self._signs += 1
            self._crew.publish(TRANSFER, f"{iteration.number} {self._signs}")

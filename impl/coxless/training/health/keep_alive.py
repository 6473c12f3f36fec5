"""Tells the watchdogs that a transfer of the state makes progress."""

import time
from collections.abc import Callable
from typing import Any

from coxless.errors import CollectiveError
from coxless.protocol.notes import TRANSFER

LONGEST_PAUSE = 1.0
"""Seconds between two signs of life, at most."""


class KeepAlive:
    """Call it after each collective of a transfer. It never waits for the store.

    A collective that completes at once never asks for trouble, so a long series of them looks like a loop that hangs.
    One that is stuck makes no call, and ends by its own timeout.
    """

    def __init__(self, crew: Any, must_end: Callable[[], str | None], links_work: Callable[[], object]) -> None:
        """must_end: says why this rank cannot go on, or None; it has to be cheap, as has `links_work`."""
        self._crew, self._must_end, self._links_work = crew, must_end, links_work
        timing = getattr(crew, "timing", None)
        limits = () if timing is None else (timing.heartbeat_interval, timing.timeout)
        self._pause = min([LONGEST_PAUSE, *(limit.total_seconds() / 2 for limit in limits)])
        self._iteration, self._due, self._signs = -1, 0.0, 0

    def __call__(self) -> None:
        """A collective has completed.

        Raises:
            CollectiveError: This rank has to end.
        """
        if reason := self._must_end():
            raise CollectiveError(reason)
        self._links_work()
        now, iteration = time.monotonic(), self._crew.iteration
        first = iteration.number != self._iteration
        if not first and now < self._due:
            return
        self._iteration, self._due = iteration.number, now + self._pause
        getattr(self._crew, "send_heartbeat", lambda: None)()
        if not first and iteration.index == 0:  # for ranks that wait to be admitted
            self._signs += 1
            self._crew.publish(TRANSFER, f"{iteration.number} {self._signs}")

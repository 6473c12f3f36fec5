"""Decides when a rank that waits in a collective polls the store for faults, and logs a long wait."""

import logging
import time
from collections import deque
from collections.abc import Callable
from contextlib import nullcontext

from coxless._internal.words import ranks_named
from coxless.runtime.crew import Crew, driver_of, in_call, watch_deaths
from coxless.stores.outage import WARN_AFTER
from coxless.training.group.crew_interface import CrewLike
from coxless.training.group.epoch_group import Watch

logger = logging.getLogger(__name__)

WORTH = 4
"""A wait lasts this many times a store poll's duration before it polls, since a rank cannot continue while it polls."""
_LONGEST_FOR_A_QUESTION = 2.0
"""The most seconds by which a slow store delays the first poll."""
_LONGEST_UNWATCHED = 1.0
"""The most seconds until the first poll, if no connection to a peer would reveal its death."""


def first_poll_after(usual: float, question: float, longest: float) -> float:
    """Return for how many seconds a collective waits before it first polls the store for a dead rank.

    Up to `longest`, that is longer than recent waits, and long enough that a poll delays the collective little.

    Args:
        usual: The seconds that recent waits have stayed below.
        question: The seconds that one poll takes.
        longest: The upper bound of the result, in seconds.
    """
    return min(longest, max(usual, min(WORTH * question, _LONGEST_FOR_A_QUESTION)))


class Waits:
    """Watches this rank's waits in collectives. A usual wait reads nothing from the store, unless a peer seems gone."""

    def __init__(self, crew: CrewLike, watch: Watch, must_end: Callable[[], bool]) -> None:
        """Keep the callbacks that this rank polls while it waits in a collective.

        Args:
            crew: The ranks that train together.
            watch: Asks the store, and returns why a collective cannot complete, or None.
            must_end: Returns whether this process has been asked to end.
        """
        self._crew, self._watch, self._must_end = crew, watch, must_end
        self._questions: deque[float] = deque(maxlen=4)
        self._waited = 0.0

    def trouble(self) -> str | None:
        """Poll the store, and return why the pending collective cannot complete; None if no fault shows."""
        began = time.monotonic()
        try:
            return self._watch()
        finally:
            self._questions.append(time.monotonic() - began)

    def is_calm(self, waited: float, usual: float) -> bool:
        """Return whether a collective that has waited `waited` seconds can wait on without polling the store.

        `usual` is the seconds that recent waits have stayed below. The result is False at once if a peer seems gone, or
        this process has been asked to end. An unusually long wait is logged.
        """
        crew, longest, before, self._waited = self._crew, _LONGEST_UNWATCHED, self._waited, waited
        with in_call(crew) if isinstance(crew, Crew) else nullcontext():
            if before < WARN_AFTER <= waited and usual < WARN_AFTER:
                self._log(waited)
        if isinstance(crew, Crew):
            if watch_deaths(crew).misses_a_peer:
                return False
            longest = crew.timing.heartbeat_timeout.total_seconds()
        return not self._must_end() and waited < first_poll_after(usual, min(self._questions, default=0.0), longest)

    def _log(self, waited: float) -> None:
        crew, iteration = self._crew, self._crew.iteration
        me = iteration.participants[iteration.index].rank
        # Where a rank is known to be late, one line for the whole crew names it.
        is_explained = isinstance(crew, Crew) and driver_of(crew).peers.knows_who_is_late
        logger.log(
            logging.INFO if is_explained else logging.WARNING,
            "rank %d has waited for %.0f s in a collective of iteration %d with %s. The network may be slow or lose "
            "packets: `coxless doctor` tests it",
            *(me, waited, iteration.number),
            ranks_named([member.rank for member in iteration.participants if member.rank != me]),
        )

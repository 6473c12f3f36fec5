"""How long a rank takes for an iteration, and how much of that it waits: so the slowest rank can be named.

The training thread only notes times. Another thread does the sums, now and then.
"""

from bisect import bisect_left
from collections.abc import Sequence
from operator import sub
from typing import NamedTuple

from coxless.metrics.catalogue import ADVANCE, ITERATION, ITERATIONS, UPDATES, WAITING
from coxless.metrics.counts import COUNTS

_FIELDS = 5
"""Of each iteration: when its advance began and ended, the seconds of waiting in collectives so far, its number, and
whether the update before it counts and was made here. Plain numbers in one long list, since sums over these are quick
and the garbage collector has nothing to look at."""


class Step(NamedTuple):
    """An iteration of one rank, as a mean over the last ones (s)."""

    taken: float
    waited: float
    """How much of it the rank waited for the others."""


class Pace:
    """Measures the iterations of one rank."""

    def __init__(self) -> None:
        """Nothing has passed yet."""
        self._noted: list[float] = []
        self.note = self._noted.extend
        """Called by the training thread with `_FIELDS` numbers after each advance. One call, so that no signal handler
        can come in between."""
        self.in_collectives = 0.0
        """How long (s) this rank has waited outside of `advance`. The training thread adds to it."""
        self.epoch_began = 0.0
        """When this rank decided on its present epoch, on time.monotonic(). The training thread writes it."""
        self._number = 0.0
        """The last iteration that was counted."""
        self._counted = 0.0
        """The seconds in collectives that were counted."""
        self._since, self._in_collectives = 0.0, 0.0
        """Where the steps that come next begin: a time, and the seconds in collectives until then."""
        self._steps, self._taken, self._waited = 0, 0.0, 0.0

    def look(self, rank: int) -> bool:
        """Count what has passed since the last look.

        Returns:
            Whether anything has.
        """
        noted = self._noted[: len(self._noted) // _FIELDS * _FIELDS]
        if not noted:
            return False
        del self._noted[: len(noted)]
        if COUNTS.of_savepoints:
            return False
        began, ended, collectives, numbers, committed = (noted[field::_FIELDS] for field in range(_FIELDS))
        waits = list(map(sub, ended, began, strict=False))
        # An advance that a signal handler interrupts at its end is noted, and noted again when it is repeated.
        updates = dict(zip(numbers, committed, strict=True))
        updates.pop(self._number, None)
        COUNTS.add(ITERATIONS, rank, [len(updates)])
        COUNTS.add(UPDATES, rank, [sum(updates.values())], "committed")
        COUNTS.add(ADVANCE, rank, waits)
        COUNTS.add(WAITING, rank, [sum(waits) + collectives[-1] - self._counted])
        COUNTS.tell(ITERATION, rank, numbers[-1])
        self._number, self._counted = numbers[-1], collectives[-1]
        self._measure(began, ended, collectives, waits)
        return True

    def _measure(
        self, began: Sequence[float], ended: Sequence[float], collectives: Sequence[float], waits: Sequence[float]
    ) -> None:
        """Add the steps of the present epoch. Its first one does not count: there a process group may be made."""
        first = bisect_left(began, self.epoch_began)
        if self._since <= self.epoch_began:
            if first == len(began):
                return
            self._since, self._in_collectives = ended[first], collectives[first]
            first += 1
        self._steps += len(ended) - first
        self._taken += ended[-1] - self._since
        self._waited += sum(waits[first:]) + collectives[-1] - self._in_collectives
        self._since, self._in_collectives = ended[-1], collectives[-1]

    def step(self) -> Step | None:
        """Return the mean step since the last call, or None if none has ended."""
        if not self._steps:
            return None
        mean = Step(self._taken / self._steps, self._waited / self._steps)
        self._steps, self._taken, self._waited = 0, 0.0, 0.0
        return mean

"""The violations that a fault may excuse, and what the run without faults has shown."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from coxless_traces.simulation.own_code.properties import Violation

AHEAD = "a timeout let a rank go on without a delayed one"
GAVE_UP = "a timeout made a rank give up"
"""These two hold only if a control run shows that the violation needs the timeout. The first is only for code that
says that it drops late ranks.
"""
MISSED_THE_END = "a rank restarted after another had finished"
STORE_LOST = "rank 0 crashed, and the store with it"


class Baseline(NamedTuple):
    """What the run without faults has shown."""

    waits: Mapping[str, int]
    """The most sleeps and expired timeouts of each line in one iteration."""
    longest: float
    """The longest time (s) that a rank took to enter an iteration."""
    highest: int
    """The highest number of an iteration."""
    ends: bool
    """Whether the code has returned."""


class Excuses:
    """The excuses of one run. denied: those that do not count in it."""

    def __init__(self, denied: Collection[str] = ()) -> None:
        self._denied = denied
        self.used: dict[str, str] = {}
        """Each excuse that was needed, with the first violation that it has covered."""
        self.lacking = ""
        """The denied excuse that would have covered the run's violation."""

    def cover(self, excuse: str, violation: Violation) -> bool:
        """Return whether `excuse` counts, and note that it was needed. "" never counts."""
        if not excuse or excuse in self._denied:
            self.lacking = excuse
            return False
        self.used.setdefault(excuse, violation.wrong)
        return True

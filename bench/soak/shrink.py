"""Finds the smallest part of a schedule that still fails."""

import time
from collections.abc import Callable
from dataclasses import replace

from bench.soak.schedule import WARM_UP, Fault, Schedule
from coxless_model.testing.shrink import smallest

LONGEST_GAP = 10.0
"""Seconds. When faults are removed, the faults before and after them move together, but never closer than this."""
AFTERWARDS = 12.0
"""Seconds that a run continues after its last fault."""


def shrink(
    schedule: Schedule,
    fails: Callable[[Schedule], bool],
    *,
    seconds: float,
    clock: Callable[[], float] = time.monotonic,
) -> Schedule:
    """Remove as many faults as possible from a schedule that has failed, until the time is up.

    At least one smaller schedule is tried.

    Args:
        schedule: the schedule that has failed.
        fails: runs a schedule, and returns whether anything was wrong. A failure that depends on chance may not happen
            again; the larger schedule stays then.
        seconds: the time for it.
        clock: the clock that measures it.
    """
    deadline = clock() + seconds
    faults = smallest(schedule.faults, lambda part: fails(compressed(schedule, part)), over=lambda: clock() > deadline)
    return schedule if faults == schedule.faults else compressed(schedule, faults)


def compressed(schedule: Schedule, faults: tuple[Fault, ...]) -> Schedule:
    """These faults in their order, without the long pauses between them."""
    at, before, moved = WARM_UP, None, []
    for fault in faults:
        if before is not None:
            at += min(fault.at - before, LONGEST_GAP)
        before = fault.at
        moved.append(replace(fault, at=round(at, 2)))
    return Schedule(schedule.seed, (at + AFTERWARDS) / 60, tuple(moved))

"""Which rank the others wait for, when a job stands still."""

from collections.abc import Sequence
from statistics import median_low

from coxless.savepoints.vitals import Activity, Finding, HostOf, Kind, Vitals, named

SHORTEST = 40.0
"""Seconds without a boundary that are a stall, unless `_STEPS` usual steps take longer. With the time between two
examinations, a rank is named within a minute or ten steps."""
_STEPS = 8
_SETTLED = 0.25
"""The part of `SHORTEST` for which a rank has to stay at one place. An evaluation on all ranks does not."""
_STATES = {
    Activity.STOPPED: ". Its process is stopped, as by SIGSTOP or a debugger",
    Activity.UNRESPONSIVE: ". No Python code runs in it: a call holds the GIL, or the process is frozen",
    Activity.SET_UP: ". It has not come to coxless.track() or its Trainer",
}


def limit(step_times: Sequence[float]) -> float:
    """The seconds without a boundary from which a rank has stalled."""
    return max(SHORTEST, _STEPS * median_low(step_times or [0.0]))


def settling_time() -> float:
    """The seconds after which a rank without a boundary is inspected, and after which it counts as stuck in place."""
    return _SETTLED * SHORTEST


def find(ranks: Sequence[Vitals], seconds: float, host_of: HostOf) -> Finding | None:
    """The ranks that hold the job up. seconds: see `limit`."""
    ahead, behind = _ahead_and_behind(ranks)
    stalled = [each for each in ranks if each.still >= seconds and each.activity is not Activity.LAUNCHER]
    stuck = [each for each in ranks if each.unchanged >= settling_time()]
    frozen = {each.rank for each in stuck if each.activity in (Activity.STOPPED, Activity.UNRESPONSIVE)}
    waiting = {each.rank for each in stuck if each.activity is Activity.COLLECTIVE}
    held = {each.rank for each in ranks if each.activity is Activity.LAUNCHER}
    # Without NCCL's flight recorder, only the counts show that a rank in `loss.item()` waits for another.
    waiting = waiting or {each.rank for each in stuck if each.rank in ahead | held} - frozen
    suspects = [each for each in stalled if each.rank not in waiting and each.activity is not Activity.COLLECTIVE]
    if not waiting:
        idle = {each.rank for each in stuck if each.in_loop} | frozen
        suspects = [each for each in suspects if each.rank in idle]
    elif not suspects and not held:  # a rank may hang within backward, or with a collective of its own under way
        lagging = (behind - ahead) & waiting
        suspects = [each for each in stalled if each.rank in lagging]
        if not suspects and len(stalled) == len(waiting) == len(ranks):
            return _deadlock(ranks, host_of)
    if not suspects:
        return None
    likeliest = frozen | (behind - ahead)
    suspects = [each for each in suspects if each.rank in likeliest] or suspects
    first, *others = sorted(suspects, key=lambda each: (each.rank not in frozen, each.rank))
    numbers = first.rank, *(each.rank for each in others)
    text = f"{named([first.rank], host_of)} has made no step for {first.still:.0f} s"
    if count := len(waiting.difference(numbers)):
        text += f", and {'1 rank waits' if count == 1 else f'{count} ranks wait'} for it"
    text += _STATES.get(first.activity, "") + f". Also stalled: {named(numbers[1:], host_of)}" * bool(others)
    return Finding(Kind.HUNG, numbers, text, first.step, first.still)


def _deadlock(ranks: Sequence[Vitals], host_of: HostOf) -> Finding:
    first = min(ranks, key=lambda each: (each.step, each.rank))
    text = (
        f"no rank has made a step for {first.still:.0f} s, and all wait in a collective. Look for collectives that do "
        f"not match, a broken link, or a device that hangs. One of them is {named([first.rank], host_of)}"
    )
    return Finding(Kind.HUNG, (first.rank,), text, first.step, first.still)


def _ahead_and_behind(ranks: Sequence[Vitals]) -> tuple[set[int], set[int]]:
    """The ranks that have entered more collectives than another one of some process group, and those with fewer."""
    groups: dict[str, dict[int, int]] = {}
    for each in ranks:
        for name, count in each.collectives:
            groups.setdefault(name, {})[each.rank] = count
    ahead, behind = set[int](), set[int]()
    for counts in groups.values():
        least, most = min(counts.values()), max(counts.values())
        ahead.update(rank for rank, count in counts.items() if count > least)
        behind.update(rank for rank, count in counts.items() if count < most)
    return ahead, behind

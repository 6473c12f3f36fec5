"""Which rank the others wait for in each step. All make the same steps, so it is the one that waits least."""

from collections.abc import Mapping, Sequence
from statistics import median, median_high
from typing import NamedTuple

from coxless.runtime.peers.stragglers import MUCH
from coxless.savepoints.vitals import UNMEASURED, Finding, HostOf, Kind, Vitals, named

WINDOW = 10.0
"""A window has at least so many seconds, and `_STEPS` steps of each rank."""
_STEPS = 2
_IN_A_ROW = 3
"""A rank is named after so many windows. One long evaluation lies in at most two."""


class Window(NamedTuple):
    """Some steps of all ranks."""

    costs: Mapping[int, float]
    """By rank, the part of the time for which a usual rank has waited and this one has not."""
    step_time: float


class Watch(NamedTuple):
    """What is known of the present start."""

    opened: tuple[Vitals, ...] = ()
    """The ranks at the beginning of the present window."""
    windows: tuple[Window, ...] = ()
    slow: tuple[int, ...] = ()
    """The stragglers, the slowest first."""


def observed(watch: Watch, ranks: Sequence[Vitals]) -> Watch:
    """Add an examination of all ranks."""
    if any(each.waited == UNMEASURED for each in ranks):
        return Watch()
    if not ranks or [each.rank for each in ranks] != [each.rank for each in watch.opened]:
        return Watch(tuple(ranks))
    pairs = list(zip(watch.opened, ranks, strict=True))
    if any(now.at - then.at < WINDOW or now.step - then.step < _STEPS for then, now in pairs):
        return watch
    shares = {now.rank: min((now.waited - then.waited) / (now.at - then.at), 1.0) for then, now in pairs}
    usual = median_high(shares.values())
    step_time = median_high((now.at - then.at) / (now.step - then.step) for then, now in pairs)
    window = Window({rank: usual - share for rank, share in shares.items()}, step_time)
    windows = (*watch.windows, window)[-_IN_A_ROW:]

    def is_slow(rank: int) -> bool:
        if rank in watch.slow:  # a lower threshold, so that noise does not name it again and again
            return _cost(windows, rank) > MUCH / 2
        return len(windows) == _IN_A_ROW and all(each.costs[rank] > MUCH for each in windows)

    return Watch(tuple(ranks), windows, tuple(sorted(filter(is_slow, shares), key=lambda rank: -_cost(windows, rank))))


def find(watch: Watch, host_of: HostOf) -> Finding | None:
    """The stragglers, with what the slowest costs."""
    if not watch.slow:
        return None
    first, *others = watch.slow
    share, step_time = _cost(watch.windows, first), median(each.step_time for each in watch.windows)
    text = (
        f"{named([first], host_of)} is a straggler: of {step_time:.3g} s for each step, the others wait about "
        f"{share * step_time:.2g} s for it, which is {100 * share:.0f} % of the job's time"
    )
    text += f". Also slow: {named(others, host_of)}" * bool(others)
    return Finding(Kind.STRAGGLER, watch.slow, text, watch.opened[0].step, share * step_time, step_time)


def _cost(windows: Sequence[Window], rank: int) -> float:
    """The median, since one window may hold a long evaluation."""
    return median(each.costs[rank] for each in windows)

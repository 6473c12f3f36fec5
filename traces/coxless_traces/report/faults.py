"""Which ranks have dropped out of a run, and how much time that has cost."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

from coxless_traces.report.marks import Mark
from coxless_traces.report.turns import Decided, Iteration, Turn
from coxless_traces.report.waits import Wait


class Faults(NamedTuple):
    """The faults of a run. Times are in ns."""

    marks: tuple[Mark, ...] = ()
    """One for each time that a rank dropped out. Whatever else happens to it before it is back belongs to that one."""
    disturbed: frozenset[Iteration] = frozenset()
    """The first iteration after such a rank has left or come, and the one before if it has made no update."""
    cost: int = 0
    """What those took beyond a usual update, and the waits for an absent rank in other iterations."""
    short: int = 0
    """How long the others went on without such a rank."""


def faults_of(
    turns: Mapping[int, Sequence[Turn]], decided: Decided, marks: Sequence[Mark], waits: Sequence[Wait]
) -> Faults:
    """Find them. `marks` and each rank's `turns` are in order."""
    firsts: dict[tuple[int, int], Mark] = {}
    for mark in marks:
        if mark.kind in ("death", "silence") and mark.rank is not None:
            taken = bisect_left(turns.get(mark.rank, ()), mark.at, key=lambda turn: turn.began)
            firsts.setdefault((mark.rank, taken), mark)
    struck, times = {rank for rank, _ in firsts}, decided.times
    lengths = {each: times[each.next] - times[each] for each in decided.in_order if each.next in times}
    lost = decided.failed | decided.idle
    disturbed: set[Iteration] = set()
    missing: dict[str, set[int]] = {}
    short = 0
    for iteration in decided.in_order:
        away = missing.setdefault(iteration.run, set())
        if change := decided.change_at(iteration):
            (old, new), (since, at) = change, decided.around(iteration)
            if (old ^ new) & struck or any(since <= mark.at <= at for mark in firsts.values()):
                disturbed |= {iteration} | ({iteration.previous} & lost)
            away = missing[iteration.run] = (away | (old & struck)) - new
        short += lengths.get(iteration, 0) * bool(away)
    usual = median_low([length for each, length in lengths.items() if each not in disturbed] or [0])
    cost = sum(max(0, lengths.get(each, 0) - usual * (each not in lost)) for each in disturbed)
    cost += sum(
        each.waited for each in waits if each.absent and each.rank in struck and each.iteration not in disturbed
    )
    return Faults(tuple(firsts.values()), frozenset(disturbed), cost, short)

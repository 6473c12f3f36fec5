"""Compares the step times of methods that have taken turns. A shared machine is slow at times, and then for all."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean, median

from bench.barriers.report import spread

WARM_UP = 4
"""Steps that do not count: groups and buckets are made in them."""
_AVERAGES: dict[str, Callable[[Sequence[float]], float]] = {"median": median, "mean": fmean}


def titles(others: Iterable[str]) -> list[str]:
    """Of the `cells`. others: the methods besides DDP."""
    ratios = [f"{method} / DDP, {name} step" for method in others for name in _AVERAGES]
    return [*(f"DDP, {name} ms" for name in _AVERAGES), *ratios]


def cells(turns: Mapping[str, Sequence[Sequence[float]]]) -> list[str]:
    """DDP's step, and the ratios of neighbouring turns. turns: by method, the seconds of each step of each turn."""
    row = [f"{median(map(average, turns['DDP'])) * 1e3:.2f}" for average in _AVERAGES.values()]
    for own in (each for method, each in turns.items() if method != "DDP"):
        pairs = list(zip(own, turns["DDP"], strict=True))
        row += [spread([average(mine) / average(theirs) for mine, theirs in pairs]) for average in _AVERAGES.values()]
    return row

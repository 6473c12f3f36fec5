"""Where a fault can strike in a differential test, and which of these points are tried."""

import random
import re
from collections import defaultdict
from collections.abc import Sequence
from itertools import chain, zip_longest
from typing import NamedTuple

from coxless.runtime import fault_injection

_NAME = re.compile(r"rank([0-9]+):(?:(.+:[0-9]+)#([1-9][0-9]*)|(\w+)@([0-9]+))")
_CERTAIN_STEPS = ("take_incarnation", "sign", "arrive")
"""Every rank takes these steps of the protocol. Whether it takes another depends on who is faster."""

Wanted = str | int | Sequence[str] | None
"""See `points` of `run_differential`."""


class Point(NamedTuple):
    """A moment in the first process of a rank. Its name is like `rank1:train.py:23#4` or `rank0:arrive@5`."""

    rank: int
    site: str
    """A line as `file:number`, an event, or a step of the protocol."""
    number: int
    """Of a line: which execution, from 1. Otherwise the iteration."""

    def __str__(self) -> str:
        return f"rank{self.rank}:{self.in_rank}"

    @property
    def in_rank(self) -> str:
        """Its name without the rank."""
        return f"{self.site}{'#' if self.line else '@'}{self.number}"

    @property
    def line(self) -> int | None:
        """The number of the line; None for any other point."""
        return int(self.site.rpartition(":")[2]) if ":" in self.site else None

    @property
    def races(self) -> bool:
        """Whether the rank passes it in one undisturbed run, and perhaps not in the next."""
        return self.site in fault_injection.STEPS and self.site not in _CERTAIN_STEPS


def parse(name: str) -> Point:
    """The point of this name. Raises ValueError if it is not the name of one."""
    found = _NAME.fullmatch(name) if isinstance(name, str) else None
    if found is None:
        raise ValueError(f"{name!r} is not the name of a point, such as 'rank1:train.py:23#4' or 'rank0:arrive@5'")
    if found[4]:
        fault_injection.check(f"{found[4]}@{found[5]}")
    return Point(int(found[1]), found[2] or found[4], int(found[3] or found[5]))


def named(wanted: Wanted, ranks: int, file: str) -> list[Point] | None:
    """The points that are wanted by name; None if they are to be chosen.

    Raises:
        ValueError: This is no value of `points`, or a point is not one of these ranks and this file.
    """
    if wanted is None or wanted == "all" or (type(wanted) is int and wanted > 0):
        return None
    if isinstance(wanted, str) or not isinstance(wanted, Sequence) or not wanted:
        raise ValueError(f"points is {wanted!r}: expected 'all', a number above 0, or a list of names of points")
    points = [parse(name) for name in wanted]
    for point in points:
        if point.rank >= ranks:
            raise ValueError(f"{point}: the ranks are 0 to {ranks - 1}")
        if point.line is not None and point.site != f"{file}:{point.line}":
            raise ValueError(f"{point}: only the lines of {file} are points")
    return points


def chosen(passed: Sequence[Point], wanted: Wanted, seed: int) -> list[Point]:
    """Those to try of the points that were passed, in the same order."""
    certain = [point for point in passed if not point.races]
    if wanted == "all":
        return certain
    taken = _first_middle_last(certain, seed)
    if isinstance(wanted, int):
        taken = _spread(taken, seed)[:wanted]
    return list(filter(set(taken).__contains__, certain))


def _first_middle_last(points: Sequence[Point], seed: int) -> list[Point]:
    passes = defaultdict(list)
    for point in points:
        passes[point.rank, point.site].append(point)
    taken = set()
    for key, each in passes.items():
        # A generator for each, so that a change of one line does not move the middle of the others.
        taken |= {each[0], random.Random(f"{seed} {key}").choice(each[1:-1] or each), each[-1]}
    return sorted(taken)


def _spread(points: Sequence[Point], seed: int) -> list[Point]:
    """In random order, but no site comes again before each other one has come."""
    generator = random.Random(seed)
    sites = defaultdict(list)
    for point in generator.sample(points, len(points)):
        sites[point.site].append(point)
    rounds = zip_longest(*generator.sample(list(sites.values()), len(sites)))
    return [point for point in chain.from_iterable(rounds) if point is not None]

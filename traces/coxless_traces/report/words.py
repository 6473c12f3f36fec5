"""Ranks, numbers and times in a sentence."""

import re
from collections.abc import Iterable

NAMED = 8
"""So many ranks, or ranges of them, are named."""


def named(ranks: Iterable[int]) -> str:
    """`rank 3`, `ranks 0, 2`, `ranks 0-95, 97-127`, or the first ranges and how many ranks there are besides."""
    ranges: list[list[int]] = []
    for rank in sorted(set(ranks)):
        if ranges and ranges[-1][-1] == rank - 1:
            ranges[-1].append(rank)
        else:
            ranges.append([rank])
    texts = [f"{each[0]}-{each[-1]}" if len(each) > 2 else ", ".join(map(str, each)) for each in ranges[:NAMED]]
    more = sum(map(len, ranges[NAMED:]))
    plural = "s" * (sum(map(len, ranges)) > 1)
    return f"rank{plural} {', '.join(texts)}" + (f" and {more} more" if more else "")


def of_replicas(text: str) -> str:
    """The text for a run in which a replica stands in the place of each rank. "Its rank 3" stays a rank."""
    return re.sub(r"(?<!its )\b([Rr])ank(?=s?\b)", r"\1eplica", text)


def counted(number: int, what: str) -> str:
    """`1 rank`, `2 ranks`."""
    return f"{number} {what}" + "s" * (number != 1)


def clock(at: int) -> str:
    """A moment (ns) in minutes and seconds, as on the time axis of the page."""
    return f"{at // (60 * 10**9)}:{at // 10**9 % 60:02d}"


def duration(length: int) -> str:
    """A length of time (ns) for people."""
    seconds = length / 1e9
    if seconds < 1:
        return f"{1000 * seconds:.0f} ms"
    return f"{seconds:.1f} s" if seconds < 100 else f"{int(seconds) // 60} min {int(seconds) % 60} s"

"""Ranks in a sentence, in few words however many they are."""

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

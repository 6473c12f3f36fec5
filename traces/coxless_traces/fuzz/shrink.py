"""Finds a small part of a list that still fails, by delta debugging (Zeller, Hildebrandt 2002)."""

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")


def smallest(items: Sequence[T], fails: Callable[[tuple[T, ...]], bool], over: Callable[[], bool]) -> tuple[T, ...]:
    """Remove as many items as possible, in their order.

    Args:
        items: The list that has failed.
        fails: Whether a part of it still fails.
        over: Whether there is no more time. At least one part is tried.

    Returns:
        The smallest list that was seen to fail.
    """
    best, parts = tuple(items), 2
    while len(best) > 1:
        size = -(-len(best) // parts)
        starts = range(0, len(best), size)
        chunks = [best[at : at + size] for at in starts]
        rests = [best[:at] + best[at + size :] for at in starts if len(starts) > 2]
        for candidate in [*chunks, *rests]:
            if fails(candidate):
                parts = 2 if len(candidate) <= size else max(parts - 1, 2)
                best = candidate
                break
            if over():
                return best
        else:
            if parts >= len(best):
                return best
            parts = min(2 * parts, len(best))
        if over():
            return best
    return best

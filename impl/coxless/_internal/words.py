"""Lists and times in a sentence."""

_NAMED = 8
"""So many are named."""


def ranks_named(ranks: list[int], noun: str = "rank") -> str:
    """Such as "rank 3" or "ranks 0, 1"."""
    return f"{noun}{'s' * (len(ranks) > 1)} {listed(list(map(str, ranks)))}"


def listed(names: list[str]) -> str:
    """The first few, and how many more there are."""
    more = len(names) - _NAMED
    return ", ".join(names[:_NAMED]) + (f" and {more} more" if more > 0 else "")


def span(seconds: float, *, fine: bool = False) -> str:
    """A length of time. fine: also fractions of a second."""
    if fine and seconds < 10:
        return f"{1e3 * seconds:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.0f} h"

"""Lists in a sentence."""

_NAMED = 8
"""So many are named."""


def ranks_named(ranks: list[int]) -> str:
    """Such as "rank 3" or "ranks 0, 1"."""
    return f"rank{'s' * (len(ranks) > 1)} {listed(list(map(str, ranks)))}"


def listed(names: list[str]) -> str:
    """The first few, and how many more there are."""
    more = len(names) - _NAMED
    return ", ".join(names[:_NAMED]) + (f" and {more} more" if more > 0 else "")

"""The lines and cells of the results."""

from collections.abc import Sequence

from bench.goodput.estimates import mean

FAILED = "failed"


def line(*cells: object) -> str:
    return "| " + " | ".join(map(str, cells)) + " |"


def head(title: str, *columns: str) -> list[str]:
    return ["", title, "", line(*columns), "|---" * len(columns) + "|"]


def paired(above: Sequence[float], below: Sequence[float]) -> str:
    """The mean ratio of neighbouring blocks, with its 95 % interval. A median would hide a cost of every n-th step."""
    if not above or not below:
        return FAILED
    value, low, high = mean([mine / theirs for mine, theirs in zip(above, below, strict=True)]).interval()
    return f"{value:.3f}" if low is None else f"{value:.3f} ({low:.3f} to {high:.3f})"

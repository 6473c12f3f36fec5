"""The functions of a `LambdaLR` or `MultiplicativeLR`, one for each parameter group. No state dict can hold them.

So a state says which group uses the function of an earlier one. That is enough for a group that a loop body has added.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from coxless._internal.pytorch.private import INNER_SCHEDULERS

RATE_FUNCTIONS = "rate_functions"
"""The key of `repetitions` in a training state dict."""


def functions_of(schedulers: Iterable[object]) -> Iterator[list[Any]]:
    """Yield the list of functions of each scheduler that has one, also within a `SequentialLR` or the like."""
    for each in schedulers:
        attributes = getattr(each, "__dict__", {})
        if isinstance(own := attributes.get("lr_lambdas"), list):
            yield own
        yield from functions_of(attributes.get(INNER_SCHEDULERS, ()))


def repetitions(schedulers: Iterable[object]) -> list[list[int]]:
    """Return, for each function of each scheduler, the index of the first group that has it."""
    return [list(map(own.index, own)) for own in functions_of(schedulers)]


def add_functions(schedulers: Iterable[object], saved: list[list[int]]) -> None:
    """Give the schedulers the functions that they lack, as far as `saved`, a result of `repetitions`, tells them."""
    for own, firsts in zip(functions_of(schedulers), saved, strict=False):
        own += [own[first] for first in firsts[len(own) :] if first < len(own)]

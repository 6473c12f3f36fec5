"""The one way in which a test waits for something that sends no notification."""

import time
from collections.abc import Callable

PATIENCE = 120
"""Seconds. Only a test that fails waits so long, so an overloaded machine fails none."""


def until[T](
    condition: Callable[[], T],
    failure: str | Callable[[], str] = "",
    *,
    seconds: float = PATIENCE,
    meanwhile: Callable[[], object] = lambda: None,
) -> T:
    """Return the first true value of `condition()`, or fail after `seconds`.

    failure: what to report then, or a function that returns it. meanwhile: is called between two looks.
    """
    began = time.monotonic()
    while not (found := condition()):
        waited = time.monotonic() - began
        assert waited < seconds, f"not within {seconds:g} s: {failure() if callable(failure) else failure}"
        meanwhile()
        time.sleep(min(0.001 + waited / 20, 0.02))
    return found

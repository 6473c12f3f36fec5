"""Recognizes a number as the reading of a clock."""

import time
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

WALL, MONOTONIC = "wall", "monotonic"
"""On Linux, `perf_counter` reads the second clock too."""
_NANO = 10**9


def read_clocks() -> dict[str, float]:
    """Return the seconds of each clock."""
    return {WALL: time.time(), MONOTONIC: time.monotonic()}


def seconds_of(value: object) -> float | None:
    """Return the seconds for which a value would stand as a reading. A round number is a constant."""
    if type(value) is datetime:
        with suppress(ValueError, OverflowError, OSError):
            return value.timestamp()
    if type(value) is int and _NANO < value < _NANO**3 and value % 1000_000:
        return value / _NANO
    return value if type(value) is float and not value.is_integer() else None


def shifted(reading: Any, seconds: float) -> Any:
    """Return a reading of the same type that is so much later."""
    if type(reading) is datetime:
        return reading + timedelta(seconds=seconds)
    return reading + (round(seconds * _NANO) if type(reading) is int else seconds)


def clock_of(value: object, since: float) -> str | None:
    """Return the clock that has shown this value between `since`, a time.time(), and now; or None."""
    if (seconds := seconds_of(value)) is None:
        return None
    now = read_clocks()
    return next((name for name, each in now.items() if 0 <= each - seconds <= now[WALL] - since), None)

"""The arguments of `coxless.elastic`."""

from __future__ import annotations

import os
from dataclasses import dataclass
from datetime import timedelta


@dataclass(frozen=True)
class Options:
    """See `coxless.elastic`. Raises TypeError or ValueError for a value that cannot be used."""

    wait: timedelta | None = None
    timeout: timedelta = timedelta(minutes=10)
    max_attempts: int = 5
    checkpoint: str | os.PathLike[str] | None = None
    every: int = 100
    keep: int = 3
    compare_every: int = 100
    start_over: bool = False

    def __post_init__(self) -> None:
        for name in ("max_attempts", "every", "keep", "compare_every"):
            number = getattr(self, name)
            if type(number) is not int:
                raise TypeError(f"{name} is {number!r}: give an integer")
            if number < 1:
                raise ValueError(f"{name} is {number}: it must be at least 1")
        for name, duration in (("wait", timedelta(0) if self.wait is None else self.wait), ("timeout", self.timeout)):
            if not isinstance(duration, timedelta):
                raise TypeError(f"{name} is {duration!r}: give a datetime.timedelta, such as timedelta(seconds=60)")
            if duration < timedelta(0):
                raise ValueError(f"{name} is {duration.total_seconds():g} s: it cannot be negative")
        if not self.timeout:
            raise ValueError("timeout is 0 s: give the time that a collective may take")
        if not isinstance(self.checkpoint, str | os.PathLike | None):
            raise TypeError(f"checkpoint is {self.checkpoint!r}: give the path of a folder, or None")

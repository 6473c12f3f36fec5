"""The arguments of `coxless.elastic`."""

import os
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from coxless.runtime.config import COLLECTIVE_TIMEOUT, duration_from_env
from coxless.savepoints.messages import Elastic
from coxless.storage.objects import Url, locate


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

    @property
    def savepoint_bound(self) -> int | None:
        """The most boundaries between two savepoints, if the script has chosen how often the ranks compare."""
        return None if self.compare_every == Options.compare_every else self.compare_every

    def collective_timeout(self) -> timedelta:
        """`timeout`, unless the launcher's flag says otherwise. Raises ValueError for a wrong variable."""
        return duration_from_env(COLLECTIVE_TIMEOUT, self.timeout)

    def for_launcher(self) -> Elastic:
        """It may have another working directory. Raises ValueError for a wrong URL."""
        place = None if self.checkpoint is None else locate(os.fspath(self.checkpoint))
        folder: str | None = None
        if place is not None:
            folder = place.with_credentials() if isinstance(place, Url) else str(Path(place).expanduser().absolute())
        wait = None if self.wait is None else self.wait.total_seconds()
        return Elastic(folder, self.keep, self.max_attempts, wait, self.start_over)

"""What one job has done."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple


class Kill(NamedTuple):
    """A SIGKILL, sent when rank 0 has printed a certain line."""

    rank: int
    update: int
    after: str
    """What the line of that update reports."""
    during: str
    """What the job does next."""


@dataclass
class History:
    """Times are seconds since the job's start."""

    updates: dict[int, float] = field(default_factory=dict)
    """When each update was first reported."""
    kills: dict[Kill, float] = field(default_factory=dict)
    log: list[dict[str, Any]] = field(default_factory=list)
    """The Trainer's `log_history`, without its timings."""
    best: str = ""
    """The name of the best checkpoint."""
    adapter: bytes = b""
    """The file of the final weights."""

    def curve(self, name: str) -> tuple[list[int], list[float]]:
        """The updates at which a value was logged, and the values."""
        lines = [line for line in self.log if name in line]
        return [line["step"] for line in lines], [line[name] for line in lines]

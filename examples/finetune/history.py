"""The record of one fine-tuning job: its updates, its kills and its results."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple


class Kill(NamedTuple):
    """A planned SIGKILL of `rank`, which is sent once the job has logged a given optimizer `update`."""

    rank: int
    update: int
    after: str
    """The kind of log line that triggers the kill: "loss" or "held-out loss"."""
    during: str
    """What the job is doing when the kill comes."""


@dataclass
class History:
    """What happened in one fine-tuning job. Times are seconds since its start."""

    updates: dict[int, float] = field(default_factory=dict)
    """When each update was first reported."""
    kills: dict[Kill, float] = field(default_factory=dict)
    log: list[dict[str, Any]] = field(default_factory=list)
    """The Trainer's `log_history`, without its timings."""
    best: str = ""
    """The name of the best checkpoint."""
    adapter: list[float] = field(default_factory=list)
    """The final LoRA weights."""
    repeated: int = 0
    """How many lines of the log were printed more than once."""

    def curve(self, name: str) -> tuple[list[int], list[float]]:
        """Return the steps at which the metric `name` was logged, and its values."""
        lines = [line for line in self.log if name in line]
        return [line["step"] for line in lines], [line[name] for line in lines]

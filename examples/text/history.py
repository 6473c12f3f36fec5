"""Reads what the processes of a job have written about their updates."""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple


class Update(NamedTuple):
    """One optimizer update that the job has applied."""

    ranks: tuple[int, ...]
    """The ranks that computed it."""
    loss: float
    """The loss on its batch, before the update."""
    held_out: float | None = None
    """The loss on the held-out text, where it was measured."""


class End(NamedTuple):
    """A rank's result at the end of the training."""

    weights: str
    """A hash of the weights."""
    held_out: float


class Kill(NamedTuple):
    """A SIGKILL that the demo sent to one rank or to the whole job, and how far the training was by then."""

    rank: int | None
    """None for the whole job."""
    updates: int
    """How many updates had been applied at the kill."""


@dataclass
class History:
    """What happened in one `coxless run` of the job: its kills, its updates and its results."""

    kills: Sequence[Kill] = ()
    code: int = 0
    """The exit code of `coxless run`."""
    updates: dict[int, Update] = field(default_factory=dict)
    """The updates by their position, counted from 0."""
    ends: dict[int, End] = field(default_factory=dict)
    """The result of each rank that finished."""
    contradictions: list[str] = field(default_factory=list)
    """A message for each update about which two processes have logged different things."""

    @property
    def reached(self) -> int:
        """The number of optimizer updates applied to the model so far, including those before a resume."""
        return max(self.updates, default=-1) + 1

    @property
    def held_out(self) -> float:
        """The loss on the held-out text at the end."""
        return max((end.held_out for end in self.ends.values()), default=math.inf)


def read(folder: Path, kills: Sequence[Kill] = (), code: int = 0) -> History:
    """Build the history of one `coxless run` from the ranks' logs in `folder`, the `kills` sent and its exit `code`."""
    history = History(kills, code)
    for path in sorted(folder.glob("rank*.jsonl")):
        rank = int(path.name.removeprefix("rank").partition(".")[0])
        # A process that was killed may have left half a line at the end.
        for line in map(json.loads, path.read_text(encoding="utf-8").split("\n")[:-1]):
            if "weights" in line:
                history.ends[rank] = End(**line)
                continue
            position = line.pop("position")
            update = Update(**line | {"ranks": tuple(line["ranks"])})
            if history.updates.setdefault(position, update) != update:
                history.contradictions.append(f"{path.name} has {update} at position {position}")
    return history

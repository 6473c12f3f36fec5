"""The logs of the ranks, and the faults that were done to them."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Line = dict[str, Any]


@dataclass(frozen=True)
class Life:
    """One process of a rank. Times are on the clock that all processes share."""

    rank: int
    restarts: int
    lines: tuple[Line, ...]
    ended: float | None = None
    """When its end was seen; None: it was not seen."""
    code: int | None = None
    """The exit code, or minus the number of the signal."""
    silences: tuple[tuple[float, float], ...] = ()
    """The intervals in which it was stopped or cut off, or hung for longer than the collective timeout."""
    terminated: bool = False
    """Whether it got SIGTERM."""

    def of(self, event: str) -> list[Line]:
        return [line for line in self.lines if line["event"] == event]

    @property
    def name(self) -> str:
        return f"rank {self.rank}, process {self.restarts}"


@dataclass(frozen=True)
class Done:
    """A fault that happened.

    `kind` is "kill", "self-kill", "stop", "long stop", "cut", "store", "term", "error" or "hang". `count` says how many
    times it counts.
    """

    at: float
    kind: str
    rank: int = -1
    count: int = 1


@dataclass
class History:
    lives: list[Life]
    done: list[Done] = field(default_factory=list)
    keys: int | None = None
    """The number of keys in the store after all ranks had left."""
    ended: float = 0.0
    store_losses: tuple[tuple[float, float], ...] = ()

    def decided(self) -> list[tuple[Life, Line]]:
        pairs = [(life, line) for life in self.lives for line in life.of("decided")]
        return sorted(pairs, key=lambda pair: float(pair[1]["t"]))

    def records(self) -> dict[int, Line]:
        """For each iteration, the first line about its decision."""
        first: dict[int, Line] = {}
        for _, line in self.decided():
            first.setdefault(line["iteration"], line)
        return dict(sorted(first.items()))

    def committed(self) -> list[int]:
        """The iterations whose update was committed."""
        closing = {line["iteration"] for life in self.lives for line in life.of("closing")}
        numbers = (number - 1 for number, line in self.records().items() if line["record"] and number > 1)
        return [number for number in numbers if number not in closing]

    def evictions(self) -> set[tuple[str, int]]:
        """The members that another rank has reported as evicted, each with the iteration that it was evicted from."""
        records = self.records()
        return {
            (member, line["iteration"])
            for life in self.lives
            for line in life.of("evicted")
            if line["iteration"] in records
            for member in records[line["iteration"]]["participants"]
            if member.partition(".")[0] == str(line["suspect"])
        }


def lines_of(path: Path) -> tuple[Line, ...]:
    """The lines of a log, without an incomplete last one."""
    return (
        tuple(json.loads(line) for line in path.read_text(encoding="utf-8").split("\n")[:-1]) if path.exists() else ()
    )

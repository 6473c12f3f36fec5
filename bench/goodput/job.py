"""The folder through which the benchmark and the ranks of one job talk. This module does not import torch."""

import dataclasses
import json
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Report = dict[str, Any]
"""What a rank has told: "what", "time" (monotonic seconds), "rank", "pid", and details."""


@dataclass(frozen=True)
class Work:
    """What every system trains."""

    ranks: int = 3
    width: int = 1024
    depth: int = 9
    batch: int = 16
    """Samples of one rank in one step. A step with fewer ranks commits fewer samples."""
    sample_seconds: float = 0.02
    """A rank sleeps so long for each sample. That stands for an accelerator, which no other rank can use."""


@dataclass(frozen=True)
class Job:
    folder: Path

    def describe(self, work: Work) -> None:
        (self.folder / "work.json").write_text(json.dumps(dataclasses.asdict(work)))

    def work(self) -> Work:
        return Work(**json.loads((self.folder / "work.json").read_text()))

    def tell(self, what: str, **details: object) -> None:
        report = {"what": what, "time": time.monotonic(), "rank": int(os.environ["RANK"]), "pid": os.getpid()}
        with (self.folder / "reports.jsonl").open("a") as file:
            file.write(json.dumps(report | details) + "\n")

    def reports(self, what: str | None = None) -> list[Report]:
        """The reports so far, or those of one kind, oldest first."""
        path = self.folder / "reports.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []  # the last may be half written
        reports = (report for report in map(json.loads, lines) if what in (None, report["what"]))
        return sorted(reports, key=lambda report: report["time"])

    def end_at(self, position: int) -> None:
        (self.folder / "end.new").write_text(str(position))
        (self.folder / "end.new").replace(self.folder / "end")

    def ends_at(self, position: int) -> bool:
        """Whether a rank with so many updates is to stop."""
        end = self.folder / "end"
        return end.exists() and position >= int(end.read_text())

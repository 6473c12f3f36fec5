"""Runs the ranks of a case under the supervisor, and has one after another die and return."""

import contextlib
import json
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from bench.recovery.cases import QUARTER, RANKS, Case
from bench.recovery.log import FOLDER, History, Row, select
from coxless.launcher.supervisor import Event, Kind, Supervisor, backoff

PATIENCE = 90.0
"""The longest time (s) for one change of the participants."""
SETTLING = 4
"""Steps that begin after each change of the participants. The first has the change in it, and the last may fail."""


class Job:
    """Ranks that log into a folder, and their supervisor."""

    def __init__(self, arguments: Sequence[str], folder: Path, **options: Any) -> None:
        """arguments: those of Python. options: those of the supervisor."""
        self.folder, self.history = folder, History(folder)
        self.events: list[Event] = []
        self._output: deque[object] = deque(maxlen=40)
        self.supervisor = Supervisor(
            [sys.executable, *arguments],
            ranks=RANKS,
            on_event=self.events.append,
            on_line=lambda *line: self._output.append(line),
            restart=backoff(1000, first=timedelta(0)),
            environment={FOLDER: str(folder)},
            grace=timedelta(0),
            **options,
        )

    def wait(self, ready: Callable[[], object]) -> None:
        """Raises RuntimeError if a rank fails without being asked to, or if it takes too long."""
        until = time.monotonic() + PATIENCE
        while not ready():
            time.sleep(0.02)  # as often as `Supervisor.run` checks the processes
            over = self.supervisor.poll()
            self.history.refresh()
            restarts = sum(event.kind is Kind.RESTARTED for event in self.events)
            if over or restarts > len(select(self.history.rows, "killed")) or time.monotonic() > until:
                raise RuntimeError(
                    "the job has failed or hangs. Its last output:\n" + "\n".join(map(str, self._output))
                )

    def steps(self, count: int, rank: int, size: int) -> None:
        """Wait until the rank has begun so many more steps with this number of participants."""
        now = time.monotonic()
        self.wait(lambda: len(select(self.history.rows, "step", now, rank=rank, size=size)) >= count)

    def compare_states(self) -> None:
        """Raises RuntimeError unless all ranks have the same weights and moments."""

        def latest_of_all() -> list[Row]:
            rows = select(self.history.rows, "digest")
            at_one_position = (select(rows, "digest", position=row["position"]) for row in reversed(rows))
            return next((each for each in at_one_position if len(each) == RANKS), [])

        (self.folder / "digest").touch()
        self.wait(latest_of_all)
        if len({row["digest"] for row in latest_of_all()}) != 1:
            raise RuntimeError(f"the ranks have ended with different states: {latest_of_all()}")


@contextlib.contextmanager
def running(arguments: Sequence[str], **options: Any) -> Iterator[Job]:
    with tempfile.TemporaryDirectory(prefix="coxless-recovery-") as folder:
        job = Job(arguments, Path(folder), **options)
        with job.supervisor:
            yield job


def run(case: Case, kills: int) -> list[Row]:
    """The log of a job that loses a rank so many times."""
    with running(["-m", "bench.recovery.rank", json.dumps(case)]) as job:
        job.steps(SETTLING, 0, RANKS)
        for number in range(kills):
            victim, witness = number % RANKS, (number + 1) % RANKS
            # The rank stays away for some steps: they show what a usual step of two ranks takes.
            (job.folder / "stay-away").touch()
            (job.folder / f"die-{victim}").touch()
            job.steps(SETTLING, witness, RANKS - 1)
            (job.folder / "stay-away").unlink()
            job.steps(SETTLING, witness, RANKS)
        job.wait(lambda: select(job.history.rows, "step")[-1]["position"] >= QUARTER)
        job.compare_states()
        return job.history.rows

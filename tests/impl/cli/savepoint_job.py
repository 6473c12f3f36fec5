"""One real job with savepoints, which the tests of the status, the metrics and the report share.

Rank 1 is killed after step 8, with a savepoint every 5 steps. The job is looked at while it is held after step 12.
What the script prints is the reference.
"""

import json
import os
import re
import subprocess
import sys
import time
import urllib.request
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from coxless.cli.crew_status.command import settled_report
from coxless.cli.crew_status.report import Report
from coxless.cli.crew_status.source import Source
from tests.forked import Forked

SCRIPT = """
import os, sys, time
from pathlib import Path
import coxless, torch, torch.distributed as dist

folder = Path(sys.argv[1])
dist.init_process_group("gloo")
for done in coxless.track(torch.nn.Linear(2, 2)).range(13):
    if done == 8 and not (folder / "killed").exists():
        time.sleep(0.2)  # the savepoint grows old
        dist.barrier()
        if dist.get_rank() == 1:
            (folder / "killed").write_text(str(time.monotonic()))
            os.kill(os.getpid(), 9)
    while done == 12 and not (folder / "seen").exists():
        time.sleep(0.01)
    began = time.monotonic()
    dist.barrier()
    print("step", done + 1, began, time.monotonic(), flush=True)
dist.destroy_process_group()
"""


class Step(NamedTuple):
    number: int
    began: float
    """Before the step's barrier. No rank can open the next savepoint earlier, but one can before `ended`."""
    ended: float


class Job(NamedTuple):
    recording: Path
    steps: list[Step]
    """Those of rank 0, in the order in which it has made them."""
    killed_at: float
    events: list[dict[str, Any]]
    status: Report
    metrics: str
    seen: tuple[float, float]
    """The status and the metrics were read between these times."""

    @property
    def repeated(self) -> int:
        return len(self.steps) - len({step.number for step in self.steps})

    def is_age_at_the_fault(self, seconds: float) -> bool:
        """The savepoint was taken between steps 5 and 6. The launcher sees the kill before the ranks are back."""
        return self.killed_at - self.steps[5].began - 0.01 <= seconds <= self.steps[8].began - self.steps[4].began

    def is_pause(self, seconds: float) -> bool:
        """It lies between the kill and the first repeated step, and is most of that time."""
        outage = self.steps[8].ended - self.killed_at
        return outage / 2 <= seconds <= outage + 0.01


@cache
def savepoint_job(base: Path) -> Job:
    """Run it once in each session. The caller needs the fixture `quick_processes`."""
    folder = base / "savepoint_job"
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    words = "-m coxless run -n 2 --savepoint-every 5 --backoff 0.3 --metrics-port 0 --events events.jsonl train.py ."
    with (folder / "log").open("w") as log:
        launcher = Forked(
            [sys.executable, *words.split()],
            cwd=folder,
            env={**os.environ, "COXLESS_TRACE": str(folder / "recording")},
            stdout=log,
            stderr=subprocess.STDOUT,
        )
    try:
        status, metrics, seen = _look(launcher, folder / "log")
        (folder / "seen").touch()
        assert launcher.wait(120) == 0, (folder / "log").read_text()
    finally:
        launcher.kill()
        launcher.wait()
    printed = re.findall(r"\[rank 0\] step (\d+) (\S+) (\S+)", (folder / "log").read_text())
    steps = [Step(int(number), float(began), float(ended)) for number, began, ended in printed]
    events = [json.loads(line) for line in (folder / "events.jsonl").read_text().splitlines()]
    return Job(folder / "recording", steps, float((folder / "killed").read_text()), events, status, metrics, seen)


def _look(launcher: Forked, log: Path) -> tuple[Report, str, tuple[float, float]]:
    deadline = time.monotonic() + 120
    while "step 12 " not in (text := log.read_text()):
        assert launcher.poll() is None and time.monotonic() < deadline, text
        time.sleep(0.02)
    (url,), (address,) = re.findall(r"metrics: (\S+)", text), re.findall(r"the store started: (\S+)", text)
    source = Source(address)
    try:
        while True:
            began, status = time.monotonic(), settled_report(source)
            if (told := status.savepoints) and told.positions == (12, 12) and told.committed == 2:
                with urllib.request.urlopen(url, timeout=30) as reply:
                    return status, reply.read().decode(), (began, time.monotonic())
            assert began < deadline, status
    finally:
        source.close()

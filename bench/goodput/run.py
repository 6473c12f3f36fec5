"""Runs one system through the schedule, and returns what happened."""

import contextlib
import math
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.goodput.job import Job, Report, Work
from bench.goodput.schedule import Schedule
from bench.goodput.systems import System, command, is_ready

ROOT = Path(__file__).parents[2]
WARM_UP = 4
"""Steps that are not measured: groups, buckets and the state of the optimizer are made in them."""
PATIENCE = 180.0
"""Seconds that a system gets to start, to recover, or to end. The default timeouts of torchft are 60 s."""
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "impl")]),  # torchft's environment need not have coxless
    "RUST_LOG": "error",  # else torchft logs several lines a step
    "no_proxy": "*",  # torchft heals over HTTP
    # A store for each restart. In the agent's, Gloo finds the addresses of the dead ranks, and the restart fails.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


class RunError(Exception):
    """A system has ended or stopped before the schedule was through."""


class Running:
    """A launcher at work."""

    def __init__(self, job: Job, process: subprocess.Popen[bytes]) -> None:
        self.job, self.process, self.ranks = job, process, job.work().ranks

    def wait_for(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while True:
            code = self.process.poll()
            if condition():
                return
            if code is not None:
                raise RunError(f"its launcher ended with {code} before {what}")
            if time.monotonic() > deadline:
                raise RunError(f"{PATIENCE:g} s have passed before {what}")
            time.sleep(0.1)

    def latest(self) -> dict[int, Report]:
        """The last commit of each rank."""
        return {report["rank"]: report for report in self.job.reports("committed")}

    def is_whole(self, killed: set[int]) -> bool:
        """Whether the last update of each rank was one of all ranks, and none of those processes was killed."""
        latest = self.latest().values()
        return self.ranks == len([r for r in latest if r["participants"] == self.ranks and r["pid"] not in killed])

    def position(self) -> int:
        return max((int(last["position"]) for last in self.latest().values()), default=0)

    def follow(self, schedule: Schedule, ready: Callable[[], bool]) -> dict[str, Any]:
        killed: set[int] = set()
        self.wait_for("the first steps", lambda: self.position() >= WARM_UP and self.is_whole(killed) and ready())
        began, first, kills = time.monotonic(), self.position(), []
        time.sleep(schedule.calm)
        self.wait_for("some undisturbed steps", lambda: self.position() >= first + 3)
        for rank, gap in schedule.kills:
            pid = self.latest()[rank]["pid"]
            kills.append({"time": time.monotonic(), "rank": rank, "pid": pid})
            os.kill(pid, signal.SIGKILL)
            killed.add(pid)
            time.sleep(gap)
            # A system that needs longer than the gap gets that time, so each failure is measured alone.
            kills[-1]["overdue"] = not self.is_whole(killed)
            self.wait_for(f"rank {rank} was back", lambda: self.is_whole(killed))
        ended = time.monotonic()
        work = self.job.work()
        # A second ahead at least, so that no rank is past the end before it can know of it.
        self.job.end_at(self.position() + 1 + math.ceil(1 / (work.batch * work.sample_seconds)))
        self.wait_for("the job was done", lambda: self.process.poll() == 0)
        return {"began": began, "ended": ended, "kills": kills}

    def end(self) -> None:
        """End the launcher and its ranks. torchrun and `coxless run` end theirs, which have sessions of their own."""
        for number in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(40)


def run(
    system: System, work: Work, schedule: Schedule, *, log: Path, torchft: Path, checkpoint_every: int = 0
) -> dict[str, Any]:
    """The raw record of one system: "began", "ended", "kills", and all "reports" of its ranks."""
    with tempfile.TemporaryDirectory(prefix="coxless-goodput-") as folder, log.open("w") as output:
        job = Job(Path(folder))
        job.describe(work)
        process = subprocess.Popen(
            command(system, job, torchft=torchft, checkpoint_every=checkpoint_every),
            env={**os.environ, **ENVIRONMENT, "TMPDIR": folder},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        running = Running(job, process)
        try:
            record = running.follow(schedule, lambda: is_ready(system, job))
            return {**record, "checkpoint_every": checkpoint_every, "reports": job.reports()}
        finally:
            running.end()

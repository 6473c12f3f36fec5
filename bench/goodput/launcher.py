"""One system's launcher and its ranks, while they run."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from bench.goodput.job import Job, Report, Tail, Work
from bench.goodput.systems import System, command

ROOT = Path(__file__).parents[2]
WARM_UP = 4
"""Steps that are not measured: groups, buckets and the state of the optimizer are made in them."""
PATIENCE = 180.0
"""Seconds that a system gets to start, to recover, or to end. The default timeouts of torchft are 60 s."""
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    "PYTHONPATH": str(ROOT),
    "RUST_LOG": "error",  # else torchft logs several lines a step
    "no_proxy": "*",  # torchft heals over HTTP
    "KUBECONFIG": os.devnull,  # DLRover's master looks for a cluster
    # A store for each restart. In the agent's, Gloo finds the addresses of the dead ranks, and the restart fails.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
    # Whether freed gradients are faulted in again at each step depends on the heap's layout, and so on chance.
    "MALLOC_TRIM_THRESHOLD_": str(16 << 30),
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
}


class RunError(Exception):
    """A system has ended or stopped before the schedule was through."""


class Launcher:
    def __init__(self, system: System, job: Job, process: subprocess.Popen[bytes]) -> None:
        self.system, self.job, self.work, self._process = system, job, job.work(), process
        self._reports, self._events = Tail(job.reports_file), Tail(job.events_file)
        self._killed: set[int] = set()

    def reports(self, what: str | None = None) -> list[Report]:
        """Those of the ranks so far, or those of one kind, oldest first."""
        found = (report for report in self._reports.lines() if what in (None, report["what"]))
        return sorted(found, key=lambda report: report["time"])

    def saves(self) -> list[float]:
        """When the job has secured its progress so far: by a savepoint, a checkpoint, or else by each step."""
        if self.system.saves == "savepoints":
            return self.times_of("savepoint_committed")
        what = "saved" if self.system.saves == "checkpoints" else "committed"
        return [report["time"] for report in self.reports(what) if report["rank"] == 0]

    def times_of(self, event: str) -> list[float]:
        """When `coxless run` has logged this event, on time.monotonic(). Other launchers log none."""
        offset = time.monotonic() - time.time()
        return [each["time"] + offset for each in self._events.lines() if each["event"] == event]

    def position(self) -> int:
        return max((int(last["position"]) for last in self._latest().values()), default=0)

    def is_whole(self) -> bool:
        """Whether the last update of each rank was one of all ranks, and none of those processes has ended."""
        ranks = self.work.ranks
        # After a restart of all ranks, one may report its first update before the others.
        latest = [last for last in self._latest().values() if Path(f"/proc/{last['pid']}").exists()]
        return ranks == len(
            [last for last in latest if last["participants"] == ranks and last["pid"] not in self._killed]
        )

    def wait_for(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while True:
            code = self._process.poll()
            if condition():
                return
            if code is not None:
                raise RunError(f"its launcher ended with {code} before {what}")
            if len(self.reports("imported")) > self.work.ranks * (len(self._killed) + 2):
                raise RunError(f"its ranks have kept failing before {what}")
            if time.monotonic() > deadline:
                raise RunError(f"{PATIENCE:g} s have passed before {what}")
            time.sleep(0.1)

    def warm_up(self) -> None:
        """Wait until all is done that a job does only once. The standby of torchft starts with the replicas."""
        self.wait_for("the first steps", lambda: self.position() >= WARM_UP and self.is_whole())
        if self.system.launcher == "coxless" and self.system.standby:
            self.wait_for("its standby", lambda: self.times_of("standby_ready"))
        if self.system.saves == "savepoints":
            self.wait_for("the first savepoint", self.saves)

    def train(self, seconds: float, steps: int, until: Callable[[], bool] = lambda: True) -> tuple[float, float]:
        """Let a held job train until all three are reached, and hold it. Returns the span after its first step."""
        first = self.position()
        self.job.hold_at(None)
        self.wait_for("a step", lambda: self.position() > first)
        began = min(report["time"] for report in self.reports("committed") if report["position"] > first)
        time.sleep(seconds)
        self.wait_for("some steps", lambda: self.position() >= first + steps and until())
        self.hold()
        return began, time.monotonic()

    def hold(self) -> int:
        """Have all ranks wait before the same step, and return how many they have made."""
        limit = 0
        while (position := self.position()) >= limit:  # a rank reports a step before it looks for the limit
            self.job.hold_at(limit := position + 1)
        self.wait_for("all ranks were held", lambda: {each["position"] for each in self._latest().values()} == {limit})
        return limit

    def kill(self, rank: int) -> Report:
        pid, now = self._latest()[rank]["pid"], time.monotonic()
        try:
            os.kill(pid, signal.SIGKILL)
        except ProcessLookupError:
            raise RunError(f"rank {rank} has ended without a kill") from None
        self._killed.add(pid)
        return {"time": now, "rank": rank, "pid": pid}

    def finish(self) -> None:
        self.hold()
        self.job.end()
        self.wait_for("the job was done", lambda: self._process.poll() == 0)

    def _latest(self) -> dict[int, Report]:
        """The last commit of each rank."""
        return {report["rank"]: report for report in self._reports.lines() if report["what"] == "committed"}


@contextlib.contextmanager
def launched(system: System, work: Work, pythons: Mapping[str, Path], log: Path) -> Iterator[Launcher]:
    """A job that has warmed up, and is held."""
    with tempfile.TemporaryDirectory(prefix="coxless-goodput-") as folder, log.open("w") as output:
        job = Job(Path(folder))
        job.describe(work)
        process = subprocess.Popen(
            command(system, job, pythons),
            env={**os.environ, **ENVIRONMENT, "TMPDIR": folder},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        try:
            launcher = Launcher(system, job, process)
            launcher.warm_up()
            launcher.hold()
            yield launcher
        finally:
            # The launchers end their ranks, which have sessions of their own.
            for number in (signal.SIGTERM, signal.SIGKILL):
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, number)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(40)

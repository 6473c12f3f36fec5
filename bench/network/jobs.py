"""The systems that are compared, and a running job: each rank on a host of its own, and the store on one more."""

import shlex
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.impl.launcher.cluster.hosts import Cluster, Process

from bench.goodput.ranks.replicas import TUNED
from bench.network.rank import RANKS

ROOT = Path(__file__).parents[2]
PATIENCE = 200.0
"""Seconds. By default torchft gives a collective 60."""


class System(NamedTuple):
    """A way to train."""

    title: str
    rank: str
    """The command of a rank."""
    server: str = ""
    """The command on the host `store`. It listens at the port 29400."""


COXLESS = System("coxless", "python -m bench.network.rank coxless", "coxless serve --host 0.0.0.0")
DDP = System("plain DDP", "python -m bench.network.rank ddp")


def torchft(python: Path) -> list[System]:
    """With its defaults and tuned, from the environment of this Python."""
    rank = f"{shlex.quote(str(python))} -m bench.network.with_torchft"
    lighthouse = [str(python.with_name("torchft_lighthouse")), "--bind=0.0.0.0:29400", f"--min_replicas={RANKS - 1}"]
    return [
        System("torchft, defaults", f"{rank} default", shlex.join(lighthouse)),
        System("torchft, tuned", f"{rank} tuned", shlex.join([*lighthouse, *TUNED])),
    ]


class Commit(NamedTuple):
    """Rank 0 has learned of a new update."""

    time: float
    ranks: int


def commits_in(lines: Sequence[str]) -> list[Commit]:
    """From the lines of `Work.tell`. A step that is tried again is no new commit."""
    first: dict[str, Commit] = {}
    for when, updates, ranks in map(str.split, lines):
        first.setdefault(updates, Commit(float(when), int(ranks)))
    return list(first.values())


def longest_gap(commits: Sequence[Commit], since: float) -> float:
    """The most seconds between two commits, of which the later comes after `since`."""
    return max(later.time - earlier.time for earlier, later in pairwise(commits) if later.time > since)


class Job:
    """Its ranks begin to train when there is a file `go`."""

    def __init__(self, cluster: Cluster, system: System, compute: float) -> None:
        self.cluster, self._system, self._compute = cluster, system, compute
        if system.server:
            cluster.store.start(system.server)
            self._until(lambda: ":29400" in cluster.store.run("ss -Hltn"), "the server listens")
        self.ranks: dict[int, Process] = {}
        for rank in range(RANKS):
            self.start(rank)

    def _until(self, condition: Callable[[], bool], what: str) -> None:
        def patiently() -> bool:  # the ranks need the processor
            time.sleep(0.05)
            return condition()

        self.cluster.until(patiently, f"{self._system.title}: {what}", PATIENCE)

    def start(self, rank: int) -> None:
        variables = {"STORE": self.cluster.store.endpoint(29400), "COMPUTE": self._compute, "PYTHONPATH": str(ROOT)}
        self.ranks[rank] = self.cluster.hosts[rank].start(self._system.rank, RANK=rank, **variables)

    def wait_for_imports(self) -> None:
        self._until(lambda: all("imported" in each.output or each.code for each in self.ranks.values()), "imports")
        assert not any(each.code for each in self.ranks.values()), self.cluster.logs()

    def commits(self, since: float = 0.0) -> list[Commit]:
        path = self.cluster.folder / "h0.commits"
        lines = path.read_text(encoding="utf-8").split("\n")[:-1] if path.exists() else []
        return [commit for commit in commits_in(lines) if commit.time > since]

    def trains_on(self, ranks: int, since: float, count: int = 3) -> list[Commit]:
        """Wait until the last `count` commits are after `since`, and have so many ranks. Returns them."""
        found: list[Commit] = []

        def trains() -> bool:
            found[:] = self.commits(since)[-count:]
            return [commit.ranks for commit in found] == [ranks] * count

        self._until(trains, f"{ranks} ranks train")
        return found

    def pause(self, ranks: int, since: float) -> float:
        """The longest time between two commits, from `since` until so many ranks train."""
        self.trains_on(ranks, since)
        return longest_gap(self.commits(), since)


@contextmanager
def running(system: System, count: int, *, compute: float = 0.0, round_trip: float = 0.0) -> Iterator[list[Job]]:
    """So many jobs that train side by side, each on a network of its own."""
    with ExitStack() as opened:
        jobs = []
        for _ in range(count):
            folder = opened.enter_context(tempfile.TemporaryDirectory(prefix="coxless-bench-"))
            cluster = opened.enter_context(Cluster(Path(folder), RANKS))
            cluster.fix_neighbours()
            if round_trip:
                cluster.delay(round_trip)
            jobs.append(Job(cluster, system, compute))
        for job in jobs:
            job.wait_for_imports()
        for job in jobs:
            (job.cluster.folder / "go").touch()
        for job in jobs:
            job.trains_on(RANKS, 0.0, count=5)
        yield jobs

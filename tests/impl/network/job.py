"""A job of loop.py, with one rank on each host of a cluster."""

import json
import re
import shutil

import pytest

from tests.impl.launcher.cluster.hosts import Cluster, Host, Process
from tests.impl.launcher.cluster.job import never_went_back, steps
from tests.impl.network import loop

TIMED_OUT = "no heartbeat for 30 s"
"""The cause of a drop that has taken the whole heartbeat timeout."""


class Job:
    """Starts the ranks, and returns when they train together. A rank's number is the place of its host."""

    def __init__(self, cluster: Cluster, command: str = "python loop.py", **variables: object) -> None:
        """command: starts a rank, whose number stands for `{}`. variables: of each such process."""
        self.cluster, self._command, self._variables = cluster, command, variables
        shutil.copy(loop.__file__, cluster.folder)
        self.processes: dict[int, Process] = {}
        """The newest process of each rank."""
        self._all: list[Process] = []
        for rank in range(len(cluster.hosts)):
            self.start(rank)
        self.trains_on(*self.processes)

    @classmethod
    def on(cls, cluster: Cluster, server: Host | None = None, **variables: object) -> Job:
        """Without a launcher, and with `coxless serve` on `server`, which by default has no rank."""
        cluster.serve(server)
        store = (server or cluster.store).endpoint(29400)
        return cls(cluster, COXLESS_STORE=store, WORLD_SIZE=len(cluster.hosts), **variables)

    def start(self, rank: int) -> Process:
        own = {"RANK": rank} if "WORLD_SIZE" in self._variables else {}
        self.processes[rank] = self.cluster.hosts[rank].start(self._command.format(rank), **self._variables, **own)
        self._all.append(self.processes[rank])
        return self.processes[rank]

    def position(self, rank: int) -> int:
        """Of the newest step that the rank has begun."""
        return max((step.position for step in steps(self.cluster.hosts[rank])), default=-1)

    def said(self, pattern: str) -> list[str]:
        """The lines of all ranks in which the pattern occurs."""
        return [line for process in self._all for line in process.output.splitlines() if re.search(pattern, line)]

    def until(self, condition, what: str, ranks=None):
        """Like `Cluster.until`, but it fails at once when one of the ranks ends, by default any."""

        def holds():
            codes = {rank: self.processes[rank].code for rank in ranks or self.processes}
            assert set(codes.values()) == {None}, f"exit codes {codes} before {what}\n{self.cluster.logs()}"
            return condition()

        return self.cluster.until(holds, what)

    def trains_on(self, *ranks: int, count: int = 3) -> None:
        """Wait until exactly these ranks have begun `count` steps that nobody had begun before."""
        before = max(map(self.position, self.processes))

        def begun(rank: int) -> int:
            later = (step for step in steps(self.cluster.hosts[rank]) if step.position > before)
            return len({step.position for step in later if step.size == len(ranks)})

        self.until(lambda: min(map(begun, ranks)) >= count, f"ranks {ranks} train together", ranks)

    def ends_as_one_process(self, *ranks: int) -> None:
        """Stop the job. These ranks, by default all, end well, with the same bits, and near plain torch's weights."""
        cluster, ranks = self.cluster, ranks or tuple(self.processes)
        (cluster.folder / "stop").touch()
        cluster.until(lambda: None not in [self.processes[rank].code for rank in ranks], "the job ends")
        assert [self.processes[rank].code for rank in ranks] == [0] * len(ranks), cluster.logs()
        hosts = [cluster.hosts[rank] for rank in ranks]
        (result,) = {(cluster.folder / f"{host.name}.result").read_text() for host in hosts}
        count, weights = json.loads(result)
        assert count == max(map(self.position, self.processes)) + 1
        assert weights == pytest.approx(loop.plain_weights(count), abs=1e-10)
        assert all(never_went_back(host, *cluster.hosts) for host in hosts)

    def ends_without_a_drop(self) -> None:
        """Like `ends_as_one_process`, and every step has had all ranks."""
        self.ends_as_one_process()
        assert not self.said("dropped"), self.cluster.logs()
        assert {step.size for host in self.cluster.hosts for step in steps(host)} == {len(self.processes)}

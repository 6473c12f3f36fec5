"""Keeps the savepoints of a test's job, and restarts its ranks together, with the code of `coxless run`."""

import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from pathlib import Path

from coxless.launcher.events import backoff
from coxless.launcher.rank import Rank
from coxless.launcher.rank_process import RankProcess
from coxless.runtime.config import SAVEPOINT_EVERY, Settings
from coxless.runtime.launchers import JOB_STORE
from coxless.savepoints import messages
from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.drivers.keeper import Keeper
from coxless.savepoints.launcher.rank_group import RankGroup
from coxless_traces.testkit.faults import Told
from coxless_traces.testkit.machines import RUN

_GRACE = 10.0


class ExternalProcess(RankProcess):
    """A rank's process that the test has started. Its owner sets `returncode` when it has ended."""

    def __init__(self, pid: int, send: Callable[[int], object]) -> None:
        """send: sends it a signal."""
        self._pid, self._send = pid, send
        self.started, self.origin, self.returncode = time.monotonic(), "", None

    @property
    def pid(self) -> int:
        """The process id."""
        return self._pid

    def poll(self) -> int | None:
        """See `returncode`."""
        return self.returncode

    def signal(self, number: int, *, group: bool = False) -> bool:
        """Send a signal. Returns False if the process has ended."""
        if self.returncode is None:
            self._send(number)
        return self.returncode is None

    def signal_main_thread(self, number: int) -> None:
        """As `signal`."""
        self.signal(number)

    def leftovers(self) -> tuple[int, ...]:
        """None that are known: it need not have a group of its own."""
        return ()

    def tokens(self) -> list[str]:
        """None: its launcher is in the crew for it."""
        return []

    def forget(self) -> None:
        """Nothing is left of it."""


class Savepoints:
    """It only listens until a rank calls `coxless.track` or a Trainer."""

    def __init__(
        self, ranks: int, store: str, environment: dict[str, str], folder: Path, send: Callable[[int, int], object]
    ) -> None:
        """environment: of the ranks. Unless it says otherwise, each step has a savepoint. send: a signal to a pid."""
        self._settings, self._send = Settings({SAVEPOINT_EVERY: "1"} | environment), send
        self.events: list[Told] = []
        self._keeper = Keeper(Job(range(ranks), ranks, store, RUN, "", self._settings, folder / "rescue", self._tell))
        self._processes: dict[int, ExternalProcess] = {}
        self._ranks: list[Rank] = []
        self._group: RankGroup | None = None

    @property
    def protects(self) -> bool:
        """Whether the job keeps savepoints, so that `check` decides about its restarts."""
        return self._keeper.protects

    @property
    def is_over(self) -> bool:
        """Whether no rank is going to be started again."""
        return self._group is not None and all(rank.ended is not None for rank in self._ranks)

    @property
    def failure(self) -> str:
        """Why the job has ended, if it has failed."""
        return self._group.reason if self._group else ""

    def environment(self) -> dict[str, str]:
        """The variables of a rank's next process."""
        variables = {messages.ADDRESS: self._keeper.address()}
        if self._group is not None and self._group.store is not None:
            host, _, port = self._group.store.rpartition(":")
            variables |= {"MASTER_ADDR": host, "MASTER_PORT": port, "COXLESS_STORE": self._group.store, JOB_STORE: ""}
        return variables

    def started(self, rank: int, pid: int) -> None:
        """A rank has a new process."""
        self._processes[rank] = ExternalProcess(pid, partial(self._send, pid))

    def ended(self, rank: int, code: int) -> None:
        """Its process has ended."""
        self._processes[rank].returncode = code

    def check(self, restarts: int, start: Callable[[int], None], write: Callable[[int, str, str], None]) -> None:
        """Do what is due. start: gives a rank a new process. write: see `RankGroup`."""

        def launch(number: int) -> None:
            self._ranks[number].launch(Path(self._keeper.driver.job.rescue).parent, lambda _: process_of(number))

        def process_of(number: int) -> ExternalProcess:
            start(number)
            return self._processes[number]

        if self._group is None:
            policy = backoff(restarts, first=timedelta(0))
            self._ranks = [Rank(number, policy, lambda *_, **__: None) for number in sorted(self._processes)]
            for rank in self._ranks:
                rank.process = self._processes[rank.number]
            self._group = RankGroup(self._ranks, self._keeper, launch, write)
        self._group.poll()

    def close(self, *, finished: bool) -> None:
        """Write the last checkpoint. No rank may run."""
        deadline = time.monotonic() + _GRACE
        self._keeper.close(lambda: time.monotonic() > deadline, finished=finished)

    def _tell(self, name: str, rank: int | None, detail: str, **fields: object) -> None:
        self.events.append({"event": name, "rank": rank, **fields})

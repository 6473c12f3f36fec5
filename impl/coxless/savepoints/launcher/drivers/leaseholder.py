"""When a launcher holds a lease on the checkpoint folder."""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from typing import override

from coxless.launcher.failover import witness
from coxless.savepoints.checkpoints import Folder
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.storage import files, ownership, renewal
from coxless.storage.ownership import Lease, Owner, Stage
from coxless.stores.address import redacted


class Leaseholder(renewal.LeaseKeeper):
    """Runs from its construction until `close`."""

    def __init__(self, driver: Driver, folder: Folder) -> None:
        super().__init__(folder.path)
        self._driver, self._checkpoints = driver, folder
        self._stage: Stage | None = None
        """Set on the launcher that takes the folder over for its job."""
        self._last_seen: tuple[str, Owner] = ("", Owner())
        """The owner, with the name of the start in which it was read."""
        folder.acquire = self._acquire
        self.start()

    @property
    def loss(self) -> str:
        """The error if another job has taken the folder during the present start; else ""."""
        start, owner = self._last_seen
        is_lost = start and start == self._driver.state.ring.name and self.is_foreign(owner)
        return str(owner.taken(self._folder)) if is_lost else ""

    @property
    def is_current(self) -> bool:
        """Whether the last renewal has succeeded, and the next is not overdue."""
        return time.monotonic() < self._current_until and self._last_seen[1].job in ("", self._checkpoints.job)

    def is_foreign(self, owner: Owner) -> bool:
        """Whether the owner is known to be another job, in another crew."""
        return owner.job not in ("", self._checkpoints.job) and not (
            owner.crew and owner.crew == self._checkpoints.crew
        )

    def _acquire(self, progress: Callable[[], None]) -> None:
        path = self._folder
        with suppress(FileNotFoundError):
            # A job that has trained would resume the checkpoints of the other one.
            if self._driver.state.ring.start and self.is_foreign(owner := ownership.read_owner(path)):
                raise owner.taken(path)
        self._stage = Stage.ACQUIRING
        try:
            self._claim(self._lease(Stage.ACQUIRING), progress)
        except BaseException:
            self._stage = None
            raise
        self._stage = Stage.RUNNING

    def _lease(self, stage: Stage) -> Lease:
        state, job, folder = self._driver.state, self._driver.job, self._checkpoints
        store, silence = redacted(job.present_store), state.config.silence
        return self._lease_of(folder.job, folder.crew, job.run_id, store, stage, silence, state.costs.size)

    @override
    def _wanted(self) -> Lease | None:
        state = self._driver.state
        view = state.ring.view
        is_holder = state.ring.start is not None and view.me.member in view.members[: renewal.HOLDERS]
        start, owner = self._last_seen
        is_over = self.loss or (owner.ended and start == state.ring.name)
        if is_over or not (self._stage or is_holder):
            return None
        stops = state.stop.since < math.inf or state.end.result is not None
        return self._lease(Stage.STOPPING if stops else self._stage or Stage.RUNNING)

    @override
    def _may_hold(self) -> bool:
        if start := self._driver.state.ring.name:
            self._last_seen = start, ownership.read_owner(self._folder)  # it raises if the folder was deleted
        return True

    @override
    def _mark_the_end(self) -> None:
        """Tell a machine that wakes later that the job has ended."""
        state, path = self._driver.state, self._folder
        view = state.ring.view
        is_first = not self._driver.job.alone and state.end.together and view.members[0] == view.me.member
        if is_first and (owner := ownership.read_owner(path)).job == self._checkpoints.job:
            self._checkpoints.fence()  # the job may have gone on without this machine
            ownership.write_owner(path, owner._replace(ended=True))
            files.remove(path / witness.FOLDER)
            self._release_all(owner.job)

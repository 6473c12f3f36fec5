"""Keeps a launcher's lease on the checkpoint folder, in a thread that may hang with the file system."""

import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from coxless._internal.processes import ProcessId
from coxless.errors import CheckpointError
from coxless.launcher.failover import witness
from coxless.savepoints.checkpoints import Folder
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.storage import files, ownership, renewal
from coxless.storage.ownership import Lease, Owner, Stage
from coxless.stores.address import redacted


class Leaseholder:
    """Runs from its construction until `close`."""

    def __init__(self, driver: Driver, folder: Folder) -> None:
        self._driver, self._folder = driver, folder
        self._file, self._process = renewal.LeaseFile(folder.path), ProcessId.own()
        self._stage: Stage | None = None
        """Set on the launcher that takes the folder over for its job."""
        self._last_seen: tuple[str, Owner] = ("", Owner())
        """The owner, with the name of the start in which it was read."""
        self._lock, self._closing = threading.Lock(), threading.Event()
        folder.acquire = self._acquire
        self._thread = threading.Thread(target=self._run, name="coxless-lease", daemon=True)
        self._thread.start()

    @property
    def loss(self) -> str:
        """The error if another job has taken the folder during the present start; else ""."""
        start, owner = self._last_seen
        is_lost = start and start == self._driver.state.ring.name and self.is_foreign(owner)
        return str(owner.taken(self._folder.path)) if is_lost else ""

    @property
    def is_current(self) -> bool:
        """Whether the last renewal has succeeded, and the next is not overdue."""
        return self._file.is_current and self._last_seen[1].job in ("", self._folder.job)

    def is_foreign(self, owner: Owner) -> bool:
        """Whether the owner is known to be another job, in another crew."""
        return owner.job not in ("", self._folder.job) and not (owner.crew and owner.crew == self._folder.crew)

    def _acquire(self, progress: Callable[[], None]) -> None:
        path = self._folder.path
        with suppress(FileNotFoundError):
            # A job that has trained would resume the checkpoints of the other one.
            if self._driver.state.ring.start and self.is_foreign(owner := ownership.read_owner(path)):
                raise owner.taken(path)
        self._stage = Stage.ACQUIRING
        try:
            self._renew(at_once=True)
            ownership.await_other_leases(path, self._lease(Stage.ACQUIRING), progress, self._file.name)
        except BaseException:
            self._stage = None
            raise
        self._stage = Stage.RUNNING

    def _lease(self, stage: Stage) -> Lease:
        state, job, folder = self._driver.state, self._driver.job, self._folder
        timeout = self._file.timeout(state.config.silence, state.costs.size)
        where = socket.gethostname(), self._process, str(folder.path), redacted(job.present_store)
        return Lease(folder.job, folder.crew, job.run_id, *where, timeout, stage)

    def _wanted(self) -> Lease | None:
        state = self._driver.state
        view = state.ring.view
        is_holder = state.ring.start is not None and view.me.member in view.members[: renewal.HOLDERS]
        start, owner = self._last_seen
        is_over = self._closing.is_set() or self.loss or (owner.ended and start == state.ring.name)
        if is_over or not (self._stage or is_holder):
            return None
        stops = state.stop.since < math.inf or state.end.result is not None
        return self._lease(Stage.STOPPING if stops else self._stage or Stage.RUNNING)

    def _renew(self, *, at_once: bool = False) -> None:
        """Write or delete the lease, if that is due. Raises OSError."""
        with self._lock:
            path, wanted, began = self._folder.path, self._wanted(), time.monotonic()
            if wanted is None:
                self._file.release()
            elif at_once or self._file.is_due(wanted):
                if wanted.stage is not Stage.ACQUIRING and (start := self._driver.state.ring.name):
                    self._last_seen = start, ownership.read_owner(path)  # it raises if the folder was deleted
                self._file.renew(wanted, began)

    def _run(self) -> None:
        while not self._closing.wait(renewal.POLL):
            try:
                self._renew()
            except OSError:  # the checkpoints tell of it
                self._file.failed()
        for step in (self._mark_the_end, self._renew):
            with suppress(OSError, CheckpointError):
                step()

    def _mark_the_end(self) -> None:
        """Tell a machine that wakes later that the job has ended."""
        state, path = self._driver.state, self._folder.path
        view = state.ring.view
        is_first = not self._driver.job.alone and state.end.together and view.members[0] == view.me.member
        if is_first and (owner := ownership.read_owner(path)).job == self._folder.job:
            self._folder.fence()  # the job may have gone on without this machine
            ownership.write_owner(path, owner._replace(ended=True))
            files.remove(path / witness.FOLDER)
            self._file.release_all(owner.job)

    def close(self) -> None:
        """Release the lease."""
        self._closing.set()
        self._thread.join(renewal.TO_RELEASE)

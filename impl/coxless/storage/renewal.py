"""Keeps the lease of one launcher or rank on the checkpoint folder, in a thread that may hang with the storage."""

import math
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from coxless._internal.processes import ProcessId
from coxless.errors import CheckpointError
from coxless.storage import files, ownership
from coxless.storage.files import Place
from coxless.storage.ownership import Lease, Stage

THREAD = "coxless-lease"
"""The name of the thread that renews the lease."""
HOLDERS = 3
"""How many of a crew's lowest members hold a lease."""
POLL = 0.5
"""Seconds between two checks of whether a renewal is due."""
TO_RELEASE = 3.0
"""Seconds that an exiting process waits for its lease file to be deleted."""
_RENEWALS = 4
"""In each timeout."""
_SHORTEST_TIMEOUT = 4.0
_FLUSH_RATE = 1e9
"""Bytes per second. A renewal may have to wait behind a checkpoint, so a large state lengthens the timeout."""


def address_of(folder: Place) -> str:
    """Return the folder as a lease names it."""
    return os.path.abspath(folder) if isinstance(folder, Path) else str(folder)


class LeaseKeeper:
    """Renews one lease from `start` to `close`. A subclass says when its process holds one, and for which job."""

    def __init__(self, folder: Place) -> None:
        self._folder, self._name, self._process = folder, ownership.new_lease_name(), ProcessId.own()
        self._address = address_of(folder)
        self._written: Lease | None = None
        self._written_at = self._current_until = -math.inf
        self._slowest, self._renewals = 0.0, 0
        self._lock, self._closing = threading.Lock(), threading.Event()
        self._thread: threading.Thread | None = None

    def _wanted(self) -> Lease | None:
        """The lease that this process should hold now, if any. It does no I/O."""
        raise NotImplementedError

    def _may_hold(self) -> bool:
        """Read the folder's owner before the lease of a running job is renewed. If False, it is released."""
        raise NotImplementedError

    def _mark_the_end(self) -> None:
        """If the job has ended, tell that to the folder. It is called last, while the lease keeps other jobs out."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the thread that renews the lease, unless it runs."""
        if self._thread is None:
            with suppress(RuntimeError):  # no thread is left, or the interpreter ends. The owner still fences writes
                thread = threading.Thread(target=self._run, name=THREAD, daemon=True)
                thread.start()
                self._thread = thread

    def close(self) -> None:
        """Stop renewing the lease, and wait briefly until its file is deleted."""
        self._closing.set()
        if self._thread is not None:
            self._thread.join(TO_RELEASE)

    def _lease_of(self, job: str, crew: str, run: str, store: str, stage: Stage, silence: float, size: int) -> Lease:
        """`silence` is the heartbeat timeout in seconds, and `size` the bytes of a checkpoint."""
        timeout = round(max(silence, _SHORTEST_TIMEOUT, 3 * self._slowest) + size / _FLUSH_RATE)
        return Lease(job, crew, run, socket.gethostname(), self._process, self._address, store, timeout, stage)

    def _claim(self, lease: Lease, progress: Callable[[], None]) -> None:
        """Show a newcomer's lease, and wait until no other job has one. Raises FolderTakenError or OSError."""
        self._renew(at_once=True)
        ownership.await_other_leases(self._folder, lease, progress, self._name)

    def _renew(self, *, at_once: bool = False) -> None:
        """Write or delete the lease, if that is due. Raises OSError."""
        with self._lock:
            lease, began = None if self._closing.is_set() else self._wanted(), time.monotonic()
            if (
                lease
                and lease == self._written
                and began - self._written_at < lease.timeout / _RENEWALS
                and not at_once
            ):
                return
            if lease and (lease.stage is Stage.ACQUIRING or self._may_hold()):
                self._written, self._written_at, self._renewals = lease, began, self._renewals + 1
                ownership.write_lease(self._folder, self._name, lease._replace(renewals=self._renewals))
                self._current_until = time.monotonic() + 2 * lease.timeout / _RENEWALS
                self._slowest = max(0.99 * self._slowest, time.monotonic() - began)
            elif self._written is not None:
                files.remove_json(self._folder, self._name)
                self._written = None

    def _run(self) -> None:
        while not self._closing.wait(POLL):
            try:
                self._renew()
            except OSError:  # the next checkpoint reports it
                self._current_until = self._written_at = -math.inf
        for step in (self._mark_the_end, self._renew):
            with suppress(OSError, CheckpointError):
                step()

    def _release_all(self, job: str) -> None:
        """Delete every lease of a job that has ended, including those that its dead processes left behind."""
        for name, lease in ownership.read_leases(self._folder).items():
            if lease.job == job:
                files.remove_json(self._folder, name)

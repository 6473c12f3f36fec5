"""The lease file of one launcher or rank in the checkpoint folder: how long it lasts, and when it is renewed."""

import math
import time

from coxless.storage import files, ownership
from coxless.storage.files import Place
from coxless.storage.ownership import Lease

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


class LeaseFile:
    """Writes and deletes one lease. Its methods block for as long as the storage does, and raise OSError."""

    def __init__(self, folder: Place) -> None:
        self.name = ownership.new_lease_name()
        self._folder = folder
        self._written: Lease | None = None
        self._written_at = self._current_until = -math.inf
        self._slowest, self._renewals = 0.0, 0

    @property
    def is_current(self) -> bool:
        """Whether the last renewal has succeeded, and the next is not overdue."""
        return time.monotonic() < self._current_until

    def timeout(self, silence: float, size: int) -> int:
        """The lease duration in seconds, for a heartbeat timeout of `silence` and a checkpoint of `size` bytes."""
        return round(max(silence, _SHORTEST_TIMEOUT, 3 * self._slowest) + size / _FLUSH_RATE)

    def is_due(self, lease: Lease) -> bool:
        """Whether the file must be rewritten: `lease` differs from the last one written, or it is time to renew."""
        return lease != self._written or time.monotonic() - self._written_at >= lease.timeout / _RENEWALS

    def renew(self, lease: Lease, began: float) -> None:
        """Write the lease file. `began` is the `time.monotonic()` before the caller read which job owns the folder."""
        self._written, self._written_at, self._renewals = lease, began, self._renewals + 1
        ownership.write_lease(self._folder, self.name, lease._replace(renewals=self._renewals))
        self._current_until = time.monotonic() + 2 * lease.timeout / _RENEWALS
        self._slowest = max(0.99 * self._slowest, time.monotonic() - began)

    def failed(self) -> None:
        """Note that a renewal has failed, so that the next one is due at once."""
        self._current_until = self._written_at = -math.inf

    def release(self) -> None:
        """Delete the lease, if it was written."""
        if self._written is not None:
            files.remove_json(self._folder, self.name)
        self._written = None

    def release_all(self, job: str) -> None:
        """Delete every lease of a job that has ended, including those that its dead processes left behind."""
        for name, lease in ownership.read_leases(self._folder).items():
            if lease.job == job:
                files.remove_json(self._folder, name)

"""Reports a kill by the OOM killer, and moves the savepoints from memory to disk before the restart.

Slots are placed by the memory that is free at a boundary. A peak between two boundaries, as in an evaluation, can need
more, and would kill each restart again.
"""

import logging
import threading

from coxless.launcher.host_memory import oom_kills
from coxless.savepoints.images import File
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.state import GroupPhase

logger = logging.getLogger(__name__)

_KILLED = "the job is out of memory: the kernel's OOM killer has ended %s in its cgroup. %s"
_MAKES_ROOM = "A restart keeps the savepoints in files to make room"
_NEEDS_MORE = "The savepoints are in files already, so raise the memory limit, or let the script use less"


class OutOfMemory:
    """Detects OOM kills and moves savepoints to disk. The supervisor's thread calls it with the driver's lock."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self._start, self._kills = driver, driver.start, oom_kills()
        self._has_to_move = False
        self._mover: threading.Thread | None = None

    def check(self) -> None:
        """Warn if the previous start failed and had an OOM kill, and schedule the move to disk. Acts once per start."""
        driver = self._driver
        if driver.start is self._start:
            return
        self._start, before, self._kills = driver.start, self._kills, oom_kills()
        if (count := self._kills - before) > 0 and driver.state.group.fault is not None:
            victims = "a process" if count == 1 else f"{count} processes"
            logger.warning(_KILLED, victims, _NEEDS_MORE if driver.memory.is_short else _MAKES_ROOM)
            self._has_to_move = True

    def delays_restart(self) -> bool:
        """Begin to move the savepoints if that is due, and return whether they are being moved.

        The move begins only when a restart is due: a job that ends may need the disk for its rescue.
        """
        driver = self._driver
        if self._has_to_move and driver.state.group.phase is GroupPhase.DUE:
            self._has_to_move, driver.memory.is_short = False, True
            driver.memory.close()  # frees the unused slots: a savepoint has descriptors of its own
            files = [file for copy in driver.state.copies for file in driver.held(copy.saved).files()]
            self._mover = threading.Thread(target=self._move, args=(files,), name="coxless-to-disk", daemon=True)
            self._mover.start()
        return self._mover is not None and self._mover.is_alive()

    def _move(self, files: list[File]) -> None:
        driver = self._driver
        try:
            for _ in driver.memory.move_to_disk(files):
                if driver.state.leaving:
                    return
                driver.dispatch(on.BytesRead())  # the other machines' deadlines for the set-up wait
        except OSError as error:
            driver.memory.is_short = False
            logger.warning(
                "the savepoints stay in memory: %s. Raise the memory limit, or let TMPDIR name a folder with room",
                error,
            )

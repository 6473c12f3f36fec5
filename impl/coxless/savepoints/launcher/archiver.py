"""Writes committed savepoints to a folder, in the background."""

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from coxless.errors import CoxlessError
from coxless.protocol.text import printable
from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.launcher.history import Report
from coxless.savepoints.slots import Sealed

logger = logging.getLogger(__name__)

STALLED = 60.0
"""Seconds without progress, after which a write is given up, so that its slot can be used again."""
_REST = 9
"""After a write the disk rests so many times as long, since the writes take processor time from the training."""
_RETRY = 10.0
"""Seconds after a write that has failed."""


class Archiver:
    """One folder. One write runs at a time, in a thread of its own, which may hang as long as the file system does."""

    def __init__(self, path: Path, run_id: str, report: Report) -> None:
        self.path, self._folder, self._report = path, Folder(path, run_id), report
        self.written: Saved | None = None
        """The latest one that is whole on the disk."""
        self._thread: threading.Thread | None = None
        self._next_at = self._moved_at = 0.0
        self._given_up = False
        self._release: list[Callable[[], None]] = []

    def open(self, ranks: int) -> tuple[Saved, list[int]] | None:
        """Call it first. See `Folder.open`."""
        found = self._folder.open(ranks)
        self.written = found[0] if found else None
        return found

    @property
    def busy(self) -> bool:
        """Whether a write runs."""
        return self._thread is not None and self._thread.is_alive()

    def wants(self, saved: Saved) -> bool:
        """Whether to write this savepoint now."""
        return saved != self.written and not self.busy and time.monotonic() >= self._next_at

    def begin(self, saved: Saved, descriptors: Sequence[int], release: Callable[[], None]) -> None:
        """Begin a write. It closes the descriptors, and calls `release` once, when it reads the slots no longer."""
        self._release, self._given_up, self._moved_at = [release], False, time.monotonic()
        self._thread = threading.Thread(target=self._write, args=(saved, descriptors), name="coxless-disk", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Give up a write that hangs while it has the slots."""
        if self.busy and self._release and time.monotonic() - self._moved_at > STALLED:
            self._given_up = True
            logger.warning("the checkpoint folder %s has not answered for %g s", printable(str(self.path)), STALLED)
            self._released()

    def wait(self, cancelled: Callable[[], bool], size: int) -> None:
        """Wait for the write, unless it hangs. size: its bytes, which a flush sends without a sign of progress."""
        while (
            self._thread and self.busy and not cancelled() and time.monotonic() - self._moved_at < STALLED + size / 1e7
        ):
            self._thread.join(0.02)

    def _progress(self) -> None:
        if self._given_up:
            raise TimeoutError(f"the folder has not answered for {STALLED:g} s")
        self._moved_at = time.monotonic()

    def _released(self) -> None:
        releases, self._release = self._release, []
        while releases:
            releases.pop()()

    def _write(self, saved: Saved, descriptors: Sequence[int]) -> None:
        began, rest = time.monotonic(), 0.0
        try:
            slots = [Sealed(each, saved.number) for each in descriptors]
            path = self._folder.write(saved, slots, progress=self._progress, released=self._released)
        except (OSError, CoxlessError) as error:
            rest, reason = _RETRY, printable(str(error))
            text = f"the checkpoint of step {saved.step} cannot be written to {printable(str(self.path))}: {reason}"
            self._report("checkpoint_failed", None, text, position=saved.step, reason=reason)
            logger.error("%s", text)
        else:
            self.written, seconds = saved, round(time.monotonic() - began, 3)
            text = f"checkpoint of step {saved.step}: {printable(str(path))}"
            self._report("checkpoint_saved", None, text, position=saved.step, seconds=seconds)
        finally:
            self._released()
            for descriptor in descriptors:
                os.close(descriptor)
            self._next_at = time.monotonic() + max(rest, min(_REST * (time.monotonic() - began), 600.0))

"""Writes committed savepoints to a folder, in the background."""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from coxless.errors import CoxlessError
from coxless.protocol.text import printable
from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.launcher.history import Report
from coxless.savepoints.slots import Reader
from coxless.stores.objects import Url

logger = logging.getLogger(__name__)

STALLED = 60.0
"""Seconds without progress, after which a write is given up, so that its slot can be used again."""
_STALLED_AT_A_STOP = 12.0
"""A scheduler kills the launcher soon after its SIGTERM, and the rescue has to come before that."""
_REST = 9
"""After a write the disk rests so many times as long, since the writes take processor time from the training."""
_RETRY = 10.0
"""Seconds after a write that has failed."""


class Archiver:
    """One folder. One write runs at a time, in a thread of its own, which may hang as long as the file system does."""

    def __init__(self, path: Path | Url, run_id: str, report: Report) -> None:
        self.folder, self._report = Folder(path, run_id), report
        self.complete: Saved | None = None
        """The latest one that is known to be whole in the folder."""
        self._written: set[tuple[Saved, range]] = set()
        """The parts of the last write that has succeeded."""
        self.writing: Saved | None = None
        """Of the last write that has begun."""
        self.without_fingerprints: Saved | None = None
        """Of the last write that has succeeded, until `add_fingerprints`."""
        self._thread: threading.Thread | None = None
        self._next_at = self._moved_at = 0.0
        self.hurried = False
        """The job is being stopped, or has failed."""
        self.owed = self._reached = -1
        """Ticks: a savepoint from the first on has to be written without a rest, and the second is written."""
        self._failed = False
        self._given_up = ""
        self._release: list[Callable[[], None]] = []

    def __str__(self) -> str:
        return printable(str(self.folder.path))

    @property
    def address(self) -> str:
        """The folder, as a rank can open it."""
        path = self.folder.path
        return path.with_credentials() if isinstance(path, Url) else str(path)

    def has(self, saved: Saved, parts: Iterable[range]) -> bool:
        """Whether the folder is known to have these parts."""
        return saved == self.complete or all((saved, each) in self._written for each in parts)

    @property
    def busy(self) -> bool:
        """Whether a write runs."""
        return self._thread is not None and self._thread.is_alive()

    @property
    def is_due(self) -> bool:
        """Whether the rest after the last write is over."""
        return not self.busy and (time.monotonic() >= self._next_at or self.lags_behind(self.owed))

    def lags_behind(self, tick: int) -> bool:
        """Whether the folder works, and has got no savepoint from this tick on."""
        return self._reached < tick and not self._failed

    def begin(self, saved: Saved, parts: Mapping[range, Sequence[Reader]], release: Callable[[], None]) -> None:
        """Begin a write. It calls `release` once, when it reads the slots no longer."""
        self._release, self._given_up, self._moved_at = [release], "", time.monotonic()
        self.writing = saved
        self._thread = threading.Thread(target=self._write, args=(saved, dict(parts)), name="coxless-disk", daemon=True)
        self._thread.start()

    def add_fingerprints(self, saved: Saved, ranks: range, encoded: str) -> None:
        """Begin to write them beside their checkpoint. It counts as a write, so that no pruning comes between."""

        def write() -> None:
            with suppress(OSError, CoxlessError):  # a resume then says that it is not checked
                self.folder.add_fingerprints(saved, ranks, encoded.encode())

        self.without_fingerprints, self._moved_at = None, time.monotonic()
        self._thread = threading.Thread(target=write, name="coxless-disk", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Give up a write that hangs while it has the slots."""
        if self.busy and self._release and time.monotonic() - self._moved_at > STALLED:
            logger.warning("the checkpoint folder %s has not answered for %g s", self, STALLED)
            self.give_up(f"the folder has not answered for {STALLED:g} s")

    def give_up(self, reason: str) -> None:
        """Cancel the write, and free its slots at once."""
        self._given_up = reason
        self._released()

    def wait(self, cancelled: Callable[[], bool], size: int) -> None:
        """Wait for the write, unless it hangs. size: its bytes, which a flush sends without a sign of progress."""
        patience = (_STALLED_AT_A_STOP if self.hurried else STALLED) + size / 1e7
        while self._thread and self.busy and not cancelled() and time.monotonic() - self._moved_at < patience:
            self._thread.join(0.02)

    def _progress(self) -> None:
        if self._given_up:
            raise TimeoutError(self._given_up)
        self._moved_at = time.monotonic()

    def _released(self) -> None:
        releases, self._release = self._release, []
        while releases:
            releases.pop()()

    def _write(self, saved: Saved, parts: Mapping[range, Sequence[Reader]]) -> None:
        began, rest = time.monotonic(), 0.0
        try:
            path = self.folder.write_parts(saved, parts, progress=self._progress, released=self._released)
        except (OSError, CoxlessError) as error:
            rest, reason, self._failed = _RETRY, printable(str(error)), True
            text = f"the checkpoint of step {saved.step} cannot be written to {self}: {reason}"
            self._report("checkpoint_failed", None, text, position=saved.step, reason=reason)
            logger.error("%s", text)
        else:
            self._written, self._reached, self._failed = {(saved, each) for each in parts}, saved.tick, False
            self.without_fingerprints = saved
            if path is not None and saved != self.complete:  # else the machine with the last part commits it
                self.complete, seconds = saved, round(time.monotonic() - began, 3)
                text = f"checkpoint of step {saved.step}: {printable(path)}"
                self._report("checkpoint_saved", None, text, position=saved.step, seconds=seconds)
        finally:
            self._released()
            self._next_at = time.monotonic() + max(rest, min(_REST * (time.monotonic() - began), 600.0))

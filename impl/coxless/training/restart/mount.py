"""Runs I/O on a folder whose file system may hang, as a hard NFS or Lustre mount does while its server is down.

Such a call never fails, and cannot be interrupted. So each task is an `Errand` on a daemon thread, and its caller waits
only while it makes progress. The task reports progress by calling `doing` before each operation.
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Any, NamedTuple

from coxless.protocol.text import printable
from coxless.storage import activity
from coxless.storage.flushing import begin_flush
from coxless.storage.objects import Url

logger = logging.getLogger(__name__)


THREAD = "coxless-folder"
"""The name of the threads that touch a folder."""
QUICK = 5.0
"""Seconds after which an operation on metadata, or on a tiny file, counts as hung."""
SLOW = 30.0
"""Seconds after which an operation that moves data counts as hung."""
COMPUTING = math.inf
"""The limit for work that touches no file: it never counts as hung."""
SLICE = 0.25
"""Seconds between the checks of a caller that waits for an I/O task."""
_LEAST_RATE = 5e6
"""Bytes per second. A flush shows no progress, so it may take as long as it would at this rate."""
_PIECE = 8 << 20
_LONGEST_PAUSE = 300.0
"""The most seconds between two probes of a folder that hangs."""


class _Operation(NamedTuple):
    what: str
    began: float
    limit: float
    size: int = 0
    """The number of bytes that the operation transfers without reporting progress."""


_errand: ContextVar[Errand[Any] | None] = ContextVar("errand", default=None)


def doing(what: str, limit: float | None = None, *, size: int = 0) -> None:
    """Record that this thread begins an I/O operation, and reset its hang timer. A no-op outside an `Errand`.

    Args:
        what: The operation's name for the log, such as "reading .runs".
        limit: Seconds after which it counts as hanging; `QUICK` by default.
        size: The bytes that it moves at once, for which it gets more time.
    """
    if (errand := _errand.get()) is not None:
        errand.operation = _Operation(what, time.monotonic(), limit or QUICK, size)


def suspect_of(folder: Path | Url) -> str:
    """Return what the user should check if this folder hangs: "mount" for a path, "endpoint" for a URL."""
    return "mount" if isinstance(folder, Path) else "endpoint"


class InPieces:
    """A file wrapper that reports progress for each 8 MiB, so that a slow disk is not taken for a hung one."""

    def __init__(self, file: IO[bytes], name: str) -> None:
        self._file: Any = file
        self._name = name
        self.failure: OSError | None = None
        """The OSError of a failed read, kept because torch replaces it with an error that looks like a corrupt file."""

    def write(self, data: Any) -> int:
        """Write the whole buffer piece by piece, and return its length in bytes."""
        view = memoryview(data).cast("B") if len(data) else memoryview(b"")
        for start in range(0, len(view), _PIECE):
            doing(f"writing {self._name}", SLOW)
            self._file.write(view[start : start + _PIECE])
            if start + _PIECE <= len(view):
                begin_flush(self._file)
        return len(view)

    def read(self, size: int = -1) -> Any:
        """Read up to `size` bytes in one call."""
        return self._reading(self._file.read, size)

    def readinto(self, buffer: Any) -> int:
        """Read into `buffer` piece by piece, until it is full or the file ends. Return the number of bytes."""
        view, done = memoryview(buffer), 0
        while done < len(view):
            if not (count := self._reading(self._file.readinto, view[done : done + _PIECE])):
                break
            done += count
        return done

    def _reading(self, call: Callable[[Any], Any], argument: object) -> Any:
        doing(f"reading {self._name}", SLOW)
        try:
            return call(argument)
        except OSError as error:
            self.failure = error
            raise

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)


class Errand[T]:
    """An I/O task that starts at once on a daemon thread, so that a hung file system cannot block the process."""

    def __init__(self, work: Callable[[], T]) -> None:
        self.operation = _Operation("its work", time.monotonic(), SLOW)
        """The operation in progress, as `doing` has reported it."""
        self.ended = False
        self._result: T
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(work,), name=THREAD, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # no thread is left, or the interpreter ends: a save without a limit is better than none
            self._run(work)

    def _run(self, work: Callable[[], T]) -> None:
        token = _errand.set(self)
        try:
            with activity.reported_to(self._moved):
                self._result = work()
        except Exception as error:  # noqa: BLE001  (raised by `result`)
            self._error = error
        finally:
            _errand.reset(token)
            self.ended = True

    def _moved(self, silent_bytes: int) -> None:
        self.operation = self.operation._replace(began=time.monotonic(), size=silent_bytes)

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for the task to end. Returns whether it has."""
        if not self.ended:
            self._thread.join(seconds)
        return self.ended

    def hangs(self, grace: float = 0.0) -> bool:
        """Whether the task's present I/O operation has exceeded its time limit by more than `grace` seconds."""
        _, began, limit, size = self.operation
        return not self.ended and time.monotonic() - began > limit + size / _LEAST_RATE + grace

    def result(self) -> T:
        """Return the task's result, or raise its exception. Call it only after the task has ended."""
        if self._error is not None:
            raise self._error
        return self._result


class Mount:
    """Runs I/O tasks on one folder, detects when its file system hangs, and logs when that begins and ends."""

    def __init__(self, folder: Path | Url) -> None:
        self._folder = printable(str(folder))
        self._suspect = suspect_of(folder)
        self._lock = threading.Lock()
        self._open: list[Errand[Any]] = []
        self._trouble = ""
        self._probe: Errand[Any] | None = None
        self._before_probe: list[Errand[Any]] = []
        self._pause = self._probe_at = 0.0

    def start[T](self, work: Callable[[], T]) -> Errand[T]:
        """Start `work` on a daemon thread, watch it for hangs, and return its `Errand`."""
        errand = Errand(work)
        with self._lock:
            self._open.append(errand)
        return errand

    def call[T](self, work: Callable[[], T], *, grace: float, waiting: Callable[[], object]) -> T:
        """Run `work` on a daemon thread, wait as long as it makes progress, and return its result.

        Args:
            work: The I/O task. Its exceptions are raised here.
            grace: Seconds to keep waiting after an I/O operation has exceeded its time limit.
            waiting: Called a few times a second meanwhile.

        Raises:
            TimeoutError: The folder hangs. The work may still go on later.
        """
        errand = self.start(work)
        while not errand.wait(SLICE):
            self.trouble()
            waiting()
            if errand.hangs(grace):
                raise TimeoutError(self._describe(errand))
        return errand.result()

    def trouble(self) -> str:
        """Return a message that names the I/O operation that hangs, or "" if none does. Log a hang's start and end."""
        with self._lock:
            if self._probe is not None and self._probe.ended:
                # A call may stay blocked for good although the folder answers, as after it was mounted anew.
                self._open = [each for each in self._open if each not in self._before_probe]
                self._probe, self._before_probe = None, []
            self._open = [each for each in self._open if not each.ended]
            stuck = next((each for each in self._open if each.hangs()), None)
            if stuck is not None and not self._trouble:
                self._trouble = self._describe(stuck)
                self._pause, self._probe_at = QUICK, time.monotonic() + QUICK
                logger.error("%s. Nothing is saved there until it answers: check its %s", self._trouble, self._suspect)
            elif stuck is None and self._trouble:
                self._trouble = ""
                logger.warning("the checkpoint folder %s answers again", self._folder)
            return self._trouble

    def probe(self, work: Callable[[], object]) -> None:
        """If the folder hangs and a probe is due, run `work` in the background to see whether the folder answers again.

        Each probe that hangs costs a thread, so the pause between probes doubles, up to five minutes.
        """
        if self.trouble() and time.monotonic() >= self._probe_at:
            self._pause = min(2 * self._pause, _LONGEST_PAUSE)
            self._probe_at = time.monotonic() + self._pause
            before, probe = [each for each in self._open if each.hangs()], self.start(work)
            with self._lock:
                self._probe, self._before_probe = probe, before

    def activity(self) -> list[object]:
        """Return a value that changes whenever one of the running I/O tasks makes progress."""
        return [each.operation for each in self._open if not each.ended]

    def _describe(self, errand: Errand[Any]) -> str:
        what, began, *_ = errand.operation
        return f"the checkpoint folder {self._folder} hangs: {what} got no answer in {time.monotonic() - began:.0f} s"

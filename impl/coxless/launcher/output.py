"""Forwards the output of the ranks line by line. A rank never has to wait until its output is read.

A full pipe blocks the process that writes to it. So one thread only reads the pipes, and another one only writes the
lines. Between them is a bounded queue. When the output of the supervisor is read too slowly (by a pager, a stopped
terminal), lines are dropped and counted, and the training continues.
"""

import contextlib
import logging
import math
import os
import re
import selectors
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import IO, Protocol, Self

from coxless._internal.threads import ThreadFailure
from coxless.launcher.terminal.streams import Streams

logger = logging.getLogger(__name__)

OnLine = Callable[[int, str, str], None]
"""Called with the rank, "stdout" or "stderr", and the line without its line end."""

LONGEST_LINE = 64 * 1024
"""Bytes. A longer line is split."""
QUEUED_LINES = 100_000
"""The most lines that wait to be written. Further ones are dropped."""
REMEMBERED_LINES = 100_000
"""After so many different lines of tracebacks, each is shown once more."""

_LOOK_AGAIN = 0.05
"""Seconds between two looks at the streams that hold lines back."""
_READS_OF_A_FLUSH = 16
"""They empty a pipe of 1 MiB. A descendant of the rank may go on writing for ever."""
_HEADER = "Traceback (most recent call last):"
_CHAINS = (
    "During handling of the above exception, another exception occurred:",
    "The above exception was the direct cause of the following exception:",
    f"Original {_HEADER}",  # of a loader's worker
)
_OF_TORCH = re.compile(r"^\[rank\d+\]: ?")
_COLOR = re.compile(r"\x1b\[[\d;]*m")
_BEGIN = re.compile(rf"(\[rank\d+\]: )?(?P<text>(  \+ Exception Group )?{re.escape(_HEADER)})$")
_ERROR = re.compile(r"(  \| )?(?P<error>[\w.<>]+(:.*)?)$")


def print_line(rank: int, stream: str, line: str, *, stamp: str = "") -> None:
    """Print `[rank 2] …` on the stream of the same name in a single write. What it cannot encode is escaped."""
    out = sys.stdout if stream == "stdout" else sys.stderr
    encoding = getattr(out, "encoding", None) or "utf-8"
    out.write(f"{stamp}[rank {rank}] {line}\n".encode(encoding, "backslashreplace").decode(encoding))
    out.flush()


def without_colors(line: str) -> str:
    """The line without the escape sequences that set colours."""
    return _COLOR.sub("", line)


class Stream(Protocol):
    """A rank's pipe, and the way in which its bytes become lines."""

    rank: int
    name: str
    pipe: IO[bytes]

    def lines(self, data: bytes) -> list[str]:
        """The lines that `data` completes."""

    def due(self, *, hurry: bool = False) -> list[str] | None:
        """The lines that time has completed; None if only more data can complete one.

        hurry: the rank's other stream has later lines.
        """

    def rest(self) -> list[str]:
        """What is left at the end of the output."""


class OutputForwarder:
    """Reads pipes, and calls `on_line` with every line, always in the same thread."""

    def __init__(self, on_line: OnLine = print_line) -> None:
        self._on_line = on_line
        self._selector = selectors.DefaultSelector()
        self._streams: dict[int, Stream] = {}
        self._wake, self._waker = os.pipe()
        os.set_blocking(self._waker, False)
        self._selector.register(self._wake, selectors.EVENT_READ)
        self._fresh: deque[Stream] = deque()
        self._lines: deque[tuple[int, str, str]] = deque()
        self._flushes: deque[tuple[int, threading.Event]] = deque()
        """The ranks whose pipes the reader has to empty. It then moves their events to `_after_lines`."""
        self._after_lines: list[threading.Event] = []
        self._last_flush: threading.Event | None = None
        self._dropped = 0
        self._unwritten = 0
        """How many lines in a row could not be written."""
        self._changed = threading.Condition()
        self._closing = threading.Event()
        self._read_all = False
        self.failure = ThreadFailure("reads the output of the ranks")
        """Its owner has to check it, since a rank blocks when its pipe is full."""
        self._reader = threading.Thread(target=self.failure(self._read), name="coxless-output-reader", daemon=True)
        self._writer = threading.Thread(target=self._write, name="coxless-output-writer", daemon=True)
        self._reader.start()
        self._writer.start()

    def follow(self, rank: int, stream: str, pipe: IO[bytes]) -> None:
        """Forward the lines of `pipe` until its end, and close it then."""
        self._add(_Stream(rank, stream, pipe))

    def connect(self, rank: int, environment: Mapping[str, str]) -> Streams:
        """Open and follow the standard streams of a process that is about to start with these variables."""
        streams = Streams()
        for name, reader in streams.readers.items():
            self.follow(rank, name, reader)
        return streams

    def _add(self, stream: Stream) -> None:
        os.set_blocking(stream.pipe.fileno(), False)
        self._fresh.append(stream)
        self._wake_reader()

    def write(self, rank: int, stream: str, text: str) -> None:
        """Forward the lines of a text, as if the rank had printed it."""
        with self._changed:
            self._lines.extend((rank, stream, line) for line in text.splitlines())
            self._changed.notify()

    def flush(self, rank: int, patience: float = 1.0) -> None:
        """Wait until `on_line` has got the lines that a rank has printed so far, for at most `patience` seconds.

        It does not wait while an earlier flush is still stuck, as behind a pager.
        """
        if self._closing.is_set() or not (self._last_flush is None or self._last_flush.is_set()):
            return
        self._last_flush = done = threading.Event()
        self._flushes.append((rank, done))
        self._wake_reader()
        done.wait(patience)

    def close(self, patience: float = 1.0) -> None:
        """Forward what was printed so far, and end both threads.

        Args:
            patience: the most seconds to wait for each thread. Another process may hold a pipe open.
        """
        self._closing.set()
        self._wake_reader()
        self._reader.join(patience)
        with self._changed:
            self._read_all = True
            self._changed.notify()
        self._writer.join(patience)

    def _wake_reader(self) -> None:
        with contextlib.suppress(BlockingIOError):  # the pipe is full, so the reader wakes anyway
            os.write(self._waker, b"!")

    def _read(self) -> None:
        while True:
            # While closing, the processes are dead: when there is nothing to read now, nothing will come.
            ready = self._selector.select(_LOOK_AGAIN if self._queue_due() or self._closing.is_set() else None)
            if not ready and self._closing.is_set() and not self._fresh:
                break
            while self._fresh:
                stream = self._fresh.popleft()
                self._streams[stream.pipe.fileno()] = stream
                self._selector.register(stream.pipe, selectors.EVENT_READ)
            for key, _ in ready:
                if key.fd == self._wake:
                    os.read(self._wake, 4096)
                else:
                    self._take(key.fd)
            while self._flushes and not self._fresh:
                self._flush(*self._flushes.popleft())
        for stream in self._streams.values():
            self._queue(stream, stream.rest())
            stream.pipe.close()

    def _flush(self, rank: int, done: threading.Event) -> None:
        for descriptor, stream in [each for each in self._streams.items() if each[1].rank == rank]:
            for _ in range(_READS_OF_A_FLUSH):
                if not self._take(descriptor):
                    break
            self._queue(stream, stream.due(hurry=True) or [])
        with self._changed:
            self._after_lines.append(done)
            self._changed.notify()

    def _queue_due(self) -> bool:
        """Returns whether more lines may become due."""
        pending = [(stream, lines) for stream in self._streams.values() if (lines := stream.due()) is not None]
        for stream, lines in pending:
            self._queue(stream, lines)
        return bool(pending)

    def _take(self, descriptor: int) -> bool:
        """Read from a pipe once, and return whether that gave data."""
        stream = self._streams[descriptor]
        try:
            data = os.read(descriptor, 1 << 16)
        except BlockingIOError:
            return False
        except OSError as error:
            logger.debug("cannot read the %s of rank %d: %s", stream.name, stream.rank, error)
            data = b""
        if data:
            self._queue(stream, stream.lines(data))
            return True
        self._queue(stream, stream.rest())
        self._selector.unregister(descriptor)
        del self._streams[descriptor]
        stream.pipe.close()
        return False

    def _queue(self, stream: Stream, lines: list[str]) -> None:
        if not lines:
            return
        for other in self._streams.values():
            if other.rank == stream.rank and other is not stream:
                self._append(other, other.due(hurry=True) or [])
        self._append(stream, lines)

    def _append(self, stream: Stream, lines: list[str]) -> None:
        with self._changed:
            for line in lines:
                if len(self._lines) >= QUEUED_LINES:
                    self._dropped += 1
                else:
                    self._lines.append((stream.rank, stream.name, line))
            self._changed.notify()

    def _write(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lines or self._after_lines or self._read_all)
                if not (self._lines or self._after_lines):
                    return
                flushes, self._after_lines = self._after_lines, []
                batch, self._lines = self._lines, deque()
                dropped, self._dropped = self._dropped, 0
            try:
                for rank, stream, line in batch:
                    self._write_line(rank, stream, line)
            except (BrokenPipeError, ValueError) as error:  # nobody reads the output any more (`| head`)
                logger.debug("the output of the ranks is not read any more: %s", error)
                self._on_line = lambda *_: None
            except Exception:
                logger.exception("the on_line callback failed; from now on the output of the ranks is discarded")
                self._on_line = lambda *_: None
            for done in flushes:
                done.set()
            if dropped:
                logger.warning("%d lines of the ranks were dropped, because this output is read too slowly", dropped)

    def _write_line(self, rank: int, stream: str, line: str) -> None:
        try:
            self._on_line(rank, stream, line)
        except BrokenPipeError:
            raise
        except OSError as error:  # perhaps for a moment: a full disk, a terminal in non-blocking mode
            if not self._unwritten:
                logger.warning("the output of the ranks cannot be written: %s", error)
            self._unwritten += 1
            return
        if self._unwritten:
            logger.warning("the output of the ranks can be written again; %d lines may be lost", self._unwritten)
            self._unwritten = 0


class _Stream:
    """A pipe, with the incomplete line that was read last."""

    def __init__(self, rank: int, name: str, pipe: IO[bytes]) -> None:
        self.rank, self.name, self.pipe = rank, name, pipe
        self._rest = b""

    def lines(self, data: bytes) -> list[str]:
        """The lines that `data` completes. A carriage return ends one too (progress bars). Long lines are split."""
        data = self._rest + data
        held = b""
        if data.endswith(b"\r"):  # perhaps the first half of \r\n
            data, held = data[:-1], b"\r"
        *lines, rest = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n").split(b"\n")
        while len(rest) >= LONGEST_LINE:
            lines.append(rest[:LONGEST_LINE])
            rest = rest[LONGEST_LINE:]
        self._rest = rest + held
        return [line.decode(errors="replace") for line in lines]

    def due(self, *, hurry: bool = False) -> None:
        """No line is held back for a time."""

    def rest(self) -> list[str]:
        """The incomplete line at the end of the output, if there is one."""
        rest, self._rest = self._rest.rstrip(b"\r"), b""
        return [rest.decode(errors="replace")] if rest else []


class FoldedTracebacks:
    """An `OnLine` that passes each Python traceback on once, and one line for each later one that is the same.

    Lines are held back only while they may belong to a repetition, and for `patience` seconds at most.
    """

    def __init__(self, on_line: OnLine = print_line, patience: float = 1.0) -> None:
        self._on_line, self._patience = on_line, patience
        self._open: dict[tuple[int, str], _Traceback] = {}
        self._shown: set[int] = set()
        """The digest of each beginning of each traceback that was passed on."""
        self._lock = threading.Lock()
        self._timer: threading.Thread | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Pass on what is held back, unless nobody reads the output."""
        if self._lock.acquire(timeout=self._patience):
            try:
                self._end_due(math.inf)
            finally:
                self._lock.release()

    def __call__(self, rank: int, stream: str, line: str) -> None:
        """Take a line."""
        with self._lock:
            own = self._open.get((rank, stream))
            if own is not None and not own.take(line):
                self._end(own)
                own = None
            if own is None and (own := _Traceback.begun_by(rank, stream, line)) is None:
                self._on_line(rank, stream, line)
                return
            self._open[rank, stream] = own
            if self._timer is None:
                self._timer = threading.Thread(target=self._watch, name="coxless-output-timer", daemon=True)
                self._timer.start()
            # Ranks that fail together print together: one is shown, and the others wait to be compared with it.
            is_new = own.digest not in self._shown and not any(each.is_shown for each in self._open.values())
            if own.is_shown or is_new:
                self._show(own)

    def _watch(self) -> None:
        while True:
            time.sleep(self._patience / 20)
            with self._lock:
                self._end_due(time.monotonic())
                if not self._open:
                    self._timer = None
                    return

    def _end_due(self, now: float) -> None:
        # Nothing marks the end of a traceback: more of its message, or a chained one, may follow its error.
        for each in sorted(self._open.values(), key=lambda each: not each.is_shown):
            if now > min(each.began + self._patience, each.ended + self._patience / 5):
                with contextlib.suppress(OSError, ValueError):  # the forwarder reports it, at the next line
                    self._end(each)

    def _end(self, own: _Traceback) -> None:
        del self._open[own.rank, own.stream]
        if not own.is_shown and own.ended < math.inf and own.digest in self._shown:
            told = f"{own.lead}{own.error} (the same traceback is shown above)"
            own.held[: own.length] = [(told, own.digest)]
        self._show(own)

    def _show(self, own: _Traceback) -> None:
        if len(self._shown) > REMEMBERED_LINES:
            self._shown.clear()
        held, own.held, own.is_shown = own.held, [], True
        for line, digest in held:
            self._on_line(own.rank, own.stream, line)
            self._shown.add(digest)


class _Traceback:
    """One that a rank is printing, with those that are chained to it."""

    def __init__(self, rank: int, stream: str, lead: str, line: str, text: str) -> None:
        self.rank, self.stream = rank, stream
        self.lead = lead
        """What stood before it in its first line, such as a progress bar."""
        self.digest = self._running = hash((stream, text))
        self.length = self._count = 1
        """How many of the lines are known to be its own. `digest` is of these."""
        self.held = [(line, self.digest)]
        self.is_shown = False
        self.error = ""
        self.began, self.ended = time.monotonic(), math.inf
        """`ended`: when its error came, unless another one is to follow."""
        self._has_prefix = bool(_OF_TORCH.match(line[len(lead) :]))
        self._is_chained = False

    @classmethod
    def begun_by(cls, rank: int, stream: str, line: str) -> _Traceback | None:
        if _HEADER in line and (found := _BEGIN.search(plain := without_colors(line))):
            return cls(rank, stream, plain[: found.start()], line, found["text"])
        return None

    def take(self, line: str) -> bool:
        """Returns False for a line that shows that it has ended before."""
        text, prefixes = _OF_TORCH.subn("", without_colors(line), count=1)
        is_own, is_indented = True, text.startswith((" ", "\t"))
        if text in _CHAINS:
            self.ended, self._is_chained = math.inf, not text.endswith(_HEADER)
        elif text.endswith(_HEADER) and not text.lstrip().startswith("|"):  # "|": a member of an exception group
            if not self._is_chained:
                return False
            self._is_chained = False
        elif self.ended < math.inf:  # further lines of the message look like any output, unless they are marked
            is_own = self.length == self._count and (bool(prefixes) if self._has_prefix else is_indented)
        elif found := _ERROR.match(text):
            self.error, self.ended, self._is_chained = found["error"], time.monotonic(), False
        elif text and not is_indented:
            return False
        self._running, self._count = hash((self._running, text)), self._count + 1
        self.held.append((line, self._running))
        if is_own:
            self.digest, self.length = self._running, self._count
        return True

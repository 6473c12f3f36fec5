"""One rank's process at the console: its output, its pseudo-terminal, and whether it is at a prompt."""

import codecs
import math
import os
import re
import signal
import termios
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import IO

from coxless.launcher.terminal import prompts
from coxless.launcher.terminal.keyboard import LINE_ENDS, LINE_MODES
from coxless.launcher.terminal.rows import LiveRow, Rows
from coxless.launcher.terminal.streams import LOCAL_MODES, STDIN, Streams

_LOG_AFTER = 5.0, 300.0
"""Seconds until a bar is first logged where it cannot be redrawn, and the limit up to which that time doubles."""
_QUIET = 0.04
"""Seconds without output after which the text of a prompt is complete."""
_STEP_SEEN_WITHIN = 0.5
"""Seconds after which the launcher has seen the step that came before a prompt."""
_CURSOR_KEY = re.compile(rb"\x1b\[([ABCDFH])")


class Output:
    """A stream for the `OutputForwarder` that holds back the rows which are being redrawn."""

    def __init__(
        self, rank: int, name: str, pipe: IO[bytes], *, on_terminal: bool, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.rank, self.name, self.pipe = rank, name, pipe
        self.is_displayed = on_terminal
        """Whether the console shows its live rows. Otherwise bars are logged now and then."""
        self.shows_prompt = False
        """Whether an unfinished line is to be printed, since the rank waits for an answer to it."""
        self._rows, self._lock, self._clock = Rows(on_terminal=on_terminal), threading.Lock(), clock
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._interval, self._log_at, self._read_at = _LOG_AFTER[0], math.inf, -math.inf
        self._logged: list[str] = []

    def lines(self, data: bytes) -> list[str]:
        """The lines that `data` makes final."""
        if self.name == STDIN:  # only the echo, which the real terminal has shown
            return []
        with self._lock:
            self._read_at, self.shows_prompt = self._clock(), False
            return self._rows.feed(self._decoder.decode(data), self._read_at)

    def due(self, *, hurry: bool = False) -> list[str] | None:
        """The lines whose time has come; None if nothing is held back."""
        with self._lock:
            if self._rows.is_empty:
                return None
            now = self._clock()
            if self.shows_prompt and now - self._read_at >= _QUIET:
                return self._rows.flush()
            return self._rows.settle(now, hurry=hurry) + ([] if self.is_displayed else self._bars_to_log(now))

    def _bars_to_log(self, now: float) -> list[str]:
        self._log_at = min(self._log_at, now + self._interval)
        if now < self._log_at or (bars := self._rows.bars()) in ([], self._logged):
            return []
        self._interval, self._log_at, self._logged = min(2 * self._interval, _LOG_AFTER[1]), math.inf, bars
        return bars

    def rest(self) -> list[str]:
        """All that is held back, at the end of the output."""
        with self._lock:
            return self._rows.feed(self._decoder.decode(b"", final=True), self._clock()) + self._rows.flush()

    def live(self) -> list[LiveRow]:
        """See `Rows.live`."""
        with self._lock:
            return self._rows.live()

    def has_open_line(self) -> bool:
        """Whether the output has rested in an unfinished line for a second."""
        with self._lock:
            return self._rows.has_open_line and self._clock() - self._read_at >= 1.0

    def as_expected(self, keys: bytes) -> bytes:
        """The keys in the cursor key mode that the rank has asked for. The real terminal never gets that request."""
        return _CURSOR_KEY.sub(b"\x1bO\\1", keys) if self._rows.is_editing else keys

    def wrap_at(self, columns: int) -> None:
        """See `Rows.wrap_at`."""
        with self._lock:
            self._rows.wrap_at = columns


class Pane:
    """The console's part for one rank's process: its output, its pseudo-terminal, and whether it waits for input."""

    def __init__(self, rank: int, label: int, streams: Streams) -> None:
        """rank: as the supervisor counts. label: its number in the job."""
        self.label, self.streams = label, streams
        self.outputs = [
            Output(rank, name, reader, on_terminal=reader is streams.terminal)
            for name, reader in streams.readers.items()
        ]
        self.on_terminal = next((each for each in self.outputs if each.pipe is streams.terminal), None)
        self.waits_since = math.inf
        self.is_announced = False
        self._listens = False
        """It waits for input beside its work, as for a key that stops the training."""
        self._master = os.dup(streams.terminal.fileno()) if streams.terminal else None
        self._size = 0, 0

    @property
    def waits(self) -> bool:
        """Whether it wants input."""
        return self.waits_since < math.inf

    @property
    def is_at_prompt(self) -> bool:
        """Whether it does nothing until it gets input."""
        return self.waits and not self._listens

    def look(self, now: float, *, piped: bool) -> None:
        """Find out whether it waits. piped: its stdin is the launcher's pipe."""
        if (pid := self.streams.pid) is None:
            return
        if not (prompts.reads_stdin(pid, pid) if piped else prompts.is_awaited(self.streams.terminal_path)):
            self.waits_since = math.inf
        elif not self.waits:
            self._listens, self.waits_since = prompts.reads_in_background(pid), now

    def stepped(self, now: float) -> None:
        """Note that its training has moved on."""
        if now - self.waits_since > _STEP_SEEN_WITHIN:
            self._listens = True

    def line_modes(self) -> int:
        """Those of the `LINE_MODES` that its terminal has."""
        with suppress(termios.error):
            if self._master is not None:
                return int(termios.tcgetattr(self._master)[LOCAL_MODES] & LINE_MODES)
        return LINE_MODES

    def type(self, keys: bytes) -> None:
        """Write to its stdin."""
        if self._master is None or self.on_terminal is None:
            return
        edits = self.is_at_prompt and not self.line_modes() & termios.ICANON
        self.on_terminal.wrap_at(self._size[1] if edits else 0)
        with suppress(OSError):  # it has ended, or reads no more
            os.write(self._master, self.on_terminal.as_expected(keys))
        if keys.endswith(LINE_ENDS):
            self.waits_since = math.inf

    def resize(self, lines: int, columns: int) -> None:
        """Set the size of its terminal. That is not its controlling one, so the kernel sends no signal."""
        if self._master is None or (lines, columns) == self._size:
            return
        self._size = lines, columns
        with suppress(OSError, termios.error):
            termios.tcsetwinsize(self._master, self._size)
            if self.streams.pid is not None and not self.streams.has_ended:
                os.killpg(self.streams.pid, signal.SIGWINCH)

    def close(self) -> None:
        """Release its terminal."""
        if self._master is not None:
            os.close(self._master)
            self._master = None

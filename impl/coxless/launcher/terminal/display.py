"""Writes to the launcher's terminal: final lines scroll, and the live rows are redrawn below them.

It leaves no mode of the terminal changed, so nothing has to be restored after a kill.
"""

import io
import os
import select
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from coxless.launcher.terminal.rows import LiveRow, styled

_ERASE = "\r\x1b[K\x1b[C\x1b[J\r"
"""From the cursor's line down. In two parts, or in the top line tmux would copy the screen to its history."""
_NO_WRAP, _WRAP = "\x1b[?7l", "\x1b[?7h"
_REDRAWS = 10
"""Between two frames, so many lines redraw the live rows at once, against flicker. A flood does not."""
_FOR_TEE = 0.02
"""Seconds that a reader of the launcher's pipe gets to copy a line to this terminal."""


class Frame(NamedTuple):
    """The live rows as lines of the screen.

    Without a prompt the cursor rests at their start. So no other program's output is erased, also after a resize.
    """

    lines: tuple[str, ...] = ()
    y: int = 0
    x: int = 0
    is_open: bool = False
    """The cursor is at the end of the last line, so text can simply be appended."""


def layout(rows: Sequence[LiveRow], size: os.terminal_size) -> Frame:
    """Wrap the rows, and keep the last that fit on the screen."""
    lines, y, x, is_open = list[str](), 0, 0, False
    for cells, cursor in rows:
        start, is_open = 0, cursor == len(cells)
        while start < len(cells) or (cursor is not None and start <= cursor):
            end = start + size.columns
            if end < len(cells) and not cells[end][1] and size.columns > 1:  # within a wide character
                end -= 1
            if cursor is not None and start <= cursor < end:
                y, x = len(lines), cursor - start
            lines.append(styled(cells[start:end]))
            start = end
    hidden = max(len(lines) - max(size.lines - 1, 1), 0)
    return Frame(tuple(lines[hidden:]), max(y - hidden, 0), x, is_open)


def is_foreground(terminal: int) -> bool:
    """Whether this process may use the terminal without disturbing the shell."""
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:  # it is not the controlling terminal, so there is no job control
        return True


def size_of(terminal: int) -> os.terminal_size:
    """The size of a terminal, or 80 by 24 if it does not tell."""
    with suppress(OSError):
        if all(size := os.get_terminal_size(terminal)):
            return size
    return os.terminal_size((80, 24))


class Display(io.TextIOBase):
    """A text stream whose lines appear above the live rows. Any thread may use it."""

    def __init__(self, descriptor: int, encoding: str) -> None:
        self._descriptor, self._encoding = descriptor, encoding
        self._lock = threading.RLock()
        self._shown = Frame()
        self._open_line = ""
        self._redraws, self._piped_at = 0, 0.0

    def fileno(self) -> int:
        """The terminal."""
        return self._descriptor

    def write(self, text: str) -> int:
        """Print the lines that this text completes."""
        with self._lock:
            lines, end, self._open_line = (self._open_line + text).rpartition("\n")
            if end:
                self._redraws += 1
                keeps = self._redraws <= _REDRAWS and not self._shown.x  # the line may be the prompt with its answer
                self._replace(lines + end, self._shown if keeps else Frame())
        return len(text)

    def show(self, rows: Sequence[LiveRow]) -> None:
        """Replace the live rows."""
        frame = layout(rows, size_of(self._descriptor))
        with self._lock:
            self._redraws = 0
            if frame != self._shown:
                time.sleep(max(self._piped_at + _FOR_TEE - time.monotonic(), 0))
                self._replace("", frame)

    def make_room(self) -> None:
        """Erase the live rows before a write to a pipe, whose reader may print it here."""
        with self._lock:
            self._replace("", Frame())
            self._piped_at = time.monotonic()

    def _replace(self, text: str, frame: Frame) -> None:
        self._shown, data = frame, _redraw(self._shown, text, frame).encode(self._encoding, "backslashreplace")
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # another program has made the terminal non-blocking
                select.select([], [self._descriptor], [])
            except OSError:  # it was closed, and the job may go on
                return


def _redraw(old: Frame, text: str, new: Frame) -> str:
    """What to write so that `old` is replaced by the final lines in `text`, with `new` below them."""
    if old.is_open:
        *above, prompt = old.lines
        if not text and new.is_open and list(new.lines[:-1]) == above and new.lines[-1].startswith(prompt):
            return new.lines[-1].removeprefix(prompt)
        if not above and not new.lines and text.startswith(prompt):
            return text.removeprefix(prompt)
    if old.lines:
        text = _up(old.y) + _ERASE + text
    if new.is_open:
        return text + "\r\n".join(new.lines)
    if new.lines:  # a terminal may take a character for wider than `layout` did
        text += _NO_WRAP + "\r\n".join(new.lines) + _WRAP + "\r" + _up(len(new.lines) - 1 - new.y)
    return text + (f"\x1b[{new.x}C" if new.x else "")


def _up(lines: int) -> str:
    return f"\x1b[{lines}A" if lines else ""

"""Reads the launcher's terminal for a rank that waits for input. At other times the keys are left to the shell."""

import os
import select
import termios
from contextlib import suppress
from typing import Any

from coxless.launcher.terminal.display import is_foreground
from coxless.launcher.terminal.streams import CONTROL_CHARACTERS, LOCAL_MODES

END_OF_INPUT = b"\x04"
LINE_ENDS = (b"\n", b"\r", END_OF_INPUT)
LINE_MODES = termios.ICANON | termios.ECHO
_MOST_KEYS = 1024
"""Bytes at a time. A pseudo-terminal takes four times as many."""


class Keyboard:
    """The terminal on the launcher's stdin. Ctrl-C and Ctrl-Z always signal the launcher."""

    def __init__(self) -> None:
        self._original: list[Any] | None = None
        self._line_modes: int | None = None

    def take(self, line_modes: int) -> None:
        """Keep only these of the `LINE_MODES`, until `release`."""
        if line_modes == self._line_modes:
            return
        with suppress(termios.error):
            self._original = self._original or termios.tcgetattr(0)
            modes = termios.tcgetattr(0)
            modes[LOCAL_MODES] = modes[LOCAL_MODES] & ~LINE_MODES | line_modes
            modes[CONTROL_CHARACTERS][termios.VMIN], modes[CONTROL_CHARACTERS][termios.VTIME] = 1, 0
            termios.tcsetattr(0, termios.TCSANOW, modes)
            self._line_modes = line_modes

    def release(self) -> None:
        """Restore the terminal's modes."""
        original, self._original, self._line_modes = self._original, None, None
        if original is not None and is_foreground(0):
            with suppress(termios.error):
                termios.tcsetattr(0, termios.TCSANOW, original)

    def has_line(self) -> bool:
        """Whether a whole line has been typed. Not while a pager reads single keys."""
        with suppress(termios.error):
            return bool(termios.tcgetattr(0)[LOCAL_MODES] & termios.ICANON) and _is_typed()
        return False

    def read(self) -> bytes:
        """What is typed, up to the end of a line: the next one may be for another rank."""
        keys = b""
        while len(keys) < _MOST_KEYS and not keys.endswith(LINE_ENDS) and _is_typed():
            try:
                # Linux turns a Ctrl-D that was typed before `take` into a null byte.
                keys += os.read(0, 1).strip(b"\0") or END_OF_INPUT
            except BlockingIOError:
                break
            except OSError:  # the terminal was closed
                keys += END_OF_INPUT
        return keys


def _is_typed() -> bool:
    return bool(select.select([0], [], [], 0)[0])

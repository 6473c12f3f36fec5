"""The standard streams of a child process: pipes, or a pseudo-terminal."""

import os
import termios
from collections.abc import Collection
from contextlib import ExitStack, suppress
from typing import IO, Self

STDIN, STDOUT, STDERR = "stdin", "stdout", "stderr"
OUTPUT_MODES, LOCAL_MODES, CONTROL_CHARACTERS = 1, 3, 6
"""Indices into the result of `termios.tcgetattr`."""


class Streams:
    """Opens the streams. Start the process within a `with` block, whose end closes the process's descriptors here."""

    def __init__(self, on_terminal: Collection[str] = (), *, inherits_stdin: bool = False) -> None:
        """on_terminal: the streams that share a pseudo-terminal. Other output gets a pipe, and stdin /dev/null."""
        self.pid: int | None = None
        self.has_ended = False
        """The owner of the process sets these two."""
        self.readers: dict[str, IO[bytes]] = {}
        """The caller closes them. A pseudo-terminal is listed once, under the last stream that uses it."""
        self.terminal: IO[bytes] | None = None
        self.terminal_path = ""
        ends: dict[str, int] = {}
        with ExitStack() as on_error, ExitStack() as theirs:

            def add(name: str, reader: int, end: int) -> None:
                self.readers[name], ends[name] = on_error.enter_context(open(reader, "rb", buffering=0)), end
                theirs.callback(os.close, end)

            if shared := [name for name in (STDIN, STDOUT, STDERR) if name in on_terminal]:
                with suppress(OSError):  # the system has no pseudo-terminal left
                    master, slave = os.openpty()
                    add(shared[-1], master, slave)
                    ends |= dict.fromkeys(shared, slave)
                    self.terminal, self.terminal_path = self.readers[shared[-1]], os.ttyname(slave)
                    modes = termios.tcgetattr(slave)
                    modes[OUTPUT_MODES] &= ~termios.ONLCR
                    termios.tcsetattr(slave, termios.TCSANOW, modes)
            for name in (STDOUT, STDERR):
                if name not in ends:
                    add(name, *os.pipe())
            if STDIN not in ends:
                ends[STDIN] = os.dup(0) if inherits_stdin else os.open(os.devnull, os.O_RDWR)
                theirs.callback(os.close, ends[STDIN])
            self.descriptors = ends[STDIN], ends[STDOUT], ends[STDERR]
            self._theirs = theirs.pop_all()
            on_error.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._theirs.close()
        if kind is not None:
            self.has_ended = True

"""The launcher's own lines on stderr, and the times of `--log-times`."""

import logging
import os
import sys
from contextlib import suppress
from datetime import datetime

import click


class Log(logging.Handler):
    """Prints the launcher's lines and warnings. If stderr fails, they go to the terminal."""

    def __init__(self, *, times: bool = False) -> None:
        super().__init__(logging.WARNING)
        self._times = times

    def stamp(self) -> str:
        """What a line begins with."""
        return datetime.now().astimezone().isoformat(timespec="milliseconds") + " " if self._times else ""

    def say(self, text: object) -> None:
        """Print one line."""
        line = f"{self.stamp()}[coxless] {text}"
        try:
            click.echo(line, err=True)
        except OSError:  # Ctrl-C also ends the `tee` of `2>&1 | tee log`
            with suppress(OSError), open(os.open("/dev/tty", os.O_WRONLY), "w", errors="backslashreplace") as terminal:
                print(line, file=terminal)

    def emit(self, record: logging.LogRecord) -> None:
        """Print a warning."""
        try:
            self.say(self.format(record))
        except Exception:  # noqa: BLE001  (as any handler, it must not fail its caller)
            self.handleError(record)


def drop_unwritable_output() -> None:
    """Discard what stdout and stderr cannot write. Python would try again at its exit, and then end with 120."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except OSError:
            with open(os.devnull, "wb") as nowhere:
                os.dup2(nowhere.fileno(), stream.fileno())

"""Shows on stderr how far long work has come."""

import sys
import time

import click

QUIET = 2.0
"""How long (s) work goes on before anything is shown, and between two lines in a log."""
_REDRAW = 0.2


class ProgressLine:
    """A `Progress`, to be used with `with`. A terminal has one line that is overwritten, and cleared at the end."""

    def __init__(self) -> None:
        self._due = time.monotonic() + QUIET
        self._terminal = sys.stderr.isatty()
        self._shown = False

    def __call__(self, what: str, done: int, total: int) -> None:
        if (now := time.monotonic()) >= self._due:
            self._due, self._shown = now + (_REDRAW if self._terminal else QUIET), True
            text = f"{what}: {100 * done // max(1, total)} %"
            click.echo(f"\r\x1b[K{text}" if self._terminal else text, nl=not self._terminal, err=True)

    def __enter__(self) -> ProgressLine:
        return self

    def __exit__(self, *_: object) -> None:
        if self._shown and self._terminal:
            click.echo("\r\x1b[K", nl=False, err=True)

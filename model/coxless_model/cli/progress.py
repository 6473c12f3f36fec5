"""The progress of a search, on stderr."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

import click
from rich.console import Console
from rich.text import Text

from coxless_model.checker.results import Progress

QUIET = 5.0
"""Seconds until the first line of a log. The pause doubles with each line, up to `_LONGEST`."""
_LONGEST, _REDRAW = 30.0, 0.2

Show = Callable[[Callable[[], str]], None]
"""Takes a function that makes the text, and calls it only when a line is due."""


@contextmanager
def progress() -> Iterator[Show]:
    """A terminal gets one line that changes, and a log a line now and then."""
    status = Console(stderr=True).status("starting") if sys.stderr.isatty() else None
    started, pause = time.monotonic(), QUIET if status is None else _REDRAW
    due = started + pause

    def show(text: Callable[[], str]) -> None:
        nonlocal due, pause
        if (now := time.monotonic()) < due:
            return
        line = f"{now - started:.0f} s: {text()}"
        if status is None:
            click.echo(line, err=True)
            pause = min(2 * pause, _LONGEST)
        else:
            status.update(Text(line))
        due = now + pause

    with status or nullcontext():
        yield show


def of_states(show: Show, label: str = "") -> Callable[[Progress], None]:
    """The callback for a search of all states."""
    return lambda now: show(
        lambda: (
            f"{label}{now.states} states, depth {now.depth}, {now.waiting} waiting, "
            f"{now.states / max(now.seconds, 0.01):.0f} states/s, {now.memory >> 20} MiB"
        )
    )

"""The launcher's own lines on stderr, and the times of `--log-times`."""

import logging
from datetime import datetime

import click


class Log(logging.Formatter):
    """Prints lines, and formats warnings in the same way."""

    def __init__(self, *, times: bool = False) -> None:
        super().__init__("[coxless] %(message)s")
        self._times = times

    def stamp(self) -> str:
        """What a line begins with."""
        return datetime.now().astimezone().isoformat(timespec="milliseconds") + " " if self._times else ""

    def say(self, text: object) -> None:
        """Print one line."""
        click.echo(f"{self.stamp()}[coxless] {text}", err=True)

    def format(self, record: logging.LogRecord) -> str:
        """The line of a warning."""
        return self.stamp() + super().format(record)

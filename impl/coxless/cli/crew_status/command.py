"""`coxless status`: looks at a store until there is an answer, or again and again."""

import io
import json
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import asdict

import click
from rich.console import Console
from rich.live import Live

from coxless.cli.crew_status.diagnosis import STILL, report_on
from coxless.cli.crew_status.key_listing import list_keys
from coxless.cli.crew_status.locating import JobSource
from coxless.cli.crew_status.look import look_at
from coxless.cli.crew_status.observation import Observation, observe
from coxless.cli.crew_status.report import Process, Report, processes_of
from coxless.cli.crew_status.screen import plain, screen_of
from coxless.cli.crew_status.source import Source
from coxless.errors import StoreUnreachableError
from coxless.protocol.text import printable

PAUSE = 0.5
"""Seconds between two looks."""
LEAST = 1.0
"""For how long (s) a single report looks at a crew that moves on."""
MOST = 10.0
"""For how long (s) at most it waits for heartbeats, to tell which ranks are silent."""


def status(address: str, *, watch: bool, as_json: bool) -> int:
    """Print what the crew at the address does.

    Args:
        address: Of its store or one of its machines, or its checkpoint folder.
        watch: Go on until Ctrl-C.
        as_json: Print a JSON object; with `watch` one in each line.

    Returns:
        The exit code: 0 if the store knows a crew, else 1.

    Raises:
        CoxlessError: The store cannot be reached, or holds what no crew wrote.
        ValueError: The text is not an address.
    """
    with closing(JobSource(address)) as source:
        if watch:
            _watch(source, as_json=as_json)
            return 0
        report = settled_report(source)
    if as_json:
        click.echo(json.dumps(asdict(report), indent=2))
    else:
        _console().print(screen_of(report))
    return 1 if report.state == "empty" else 0


def print_keys(address: str, *, as_json: bool) -> int:
    """Print each key of the store with its value and meaning. It returns and raises as `status` does."""
    with closing(JobSource(address)) as source:
        listing = source.ask(list_keys)
    if as_json:
        click.echo(json.dumps([entry._asdict() for entry in listing.entries], indent=2))
    else:
        console = _console()
        for key, value, meaning in listing.entries:
            console.out(f"{key} = {value}\n    {meaning}")
    if not listing.is_complete:
        click.echo("The store cannot list its keys: these are only the ones that the register leads to.", err=True)
    if not listing.has_crew:
        click.echo(f"No crew has used the store at {source.where}.", err=True)
    return 0 if listing.has_crew else 1


def settled_report(source: Source) -> Report:
    """Look until it is known whether the crew moves on, and who is silent. That takes 1 to 10 seconds."""
    seen = None
    while True:
        seen = observe(seen, source.ask(look_at), time.monotonic())
        report = report_on(seen, source.where)
        if report.state in ("empty", "ended") or _is_settled(seen, report):
            return report
        time.sleep(PAUSE)


def _is_settled(seen: Observation, report: Report) -> bool:
    if any(cause.kind == "store_full" for cause in report.causes):
        return True
    if seen.began in seen.spares.values() and seen.seconds < MOST:  # it may be dead
        return False
    if report.savepoints is not None:  # the launcher has measured the rest, so only whether it lives is in question
        return _are_known(processes_of(seen)) or seen.seconds >= MOST
    moves = seen.waited_since > seen.began
    if seen.seconds < (LEAST if moves else STILL):
        return False
    return moves or seen.seconds >= MOST or _are_known(each for each in report.processes if each.takes_part)


def _are_known(processes: Iterable[Process]) -> bool:
    """Whether each has sent a heartbeat, or is known to be silent."""
    return all(each.heartbeat_age_is_exact or each.heartbeat != "beating" for each in processes)


def reports(source: Source) -> Iterator[Report | StoreUnreachableError]:
    """Yield a report after each look, or why there is none. A store that is away may come back."""
    seen = None
    while True:
        try:
            seen = observe(seen, source.ask(look_at), time.monotonic())
        except StoreUnreachableError as error:
            yield error
        else:
            yield report_on(seen, source.where)
        time.sleep(PAUSE)


def _console() -> Console:
    if isinstance(sys.stdout, io.TextIOWrapper):  # a terminal that is not UTF-8 lacks some letters
        sys.stdout.reconfigure(errors="backslashreplace")
    return Console(highlight=False)


def _watch(source: Source, *, as_json: bool) -> None:
    console = _console()
    if as_json or not console.is_terminal:
        for report in reports(source):
            if isinstance(report, StoreUnreachableError):
                click.echo(printable(f"Error: {report}"), err=True)
            elif as_json:
                click.echo(json.dumps(asdict(report)))
            else:
                console.print(screen_of(report), "")
        return
    last = None
    with Live(console=console, screen=True, auto_refresh=False) as live, suppress(KeyboardInterrupt):
        for report in reports(source):
            if isinstance(report, StoreUnreachableError):
                live.update(plain(str(report)) + "\n\nLooking for it again. Ctrl-C ends this.", refresh=True)
            else:
                last = report
                live.update(screen_of(report, lines=console.height), refresh=True)
    if last is not None:
        console.print(screen_of(last))

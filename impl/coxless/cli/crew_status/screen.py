"""The report as text, for a terminal of 80 columns or more."""

import time
from collections.abc import Iterator

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from coxless._internal.words import listed, span
from coxless.cli.crew_status.report import Process, Report, Savepoints
from coxless.protocol.text import printable

_TRANSFERS = 4
_STYLES = {
    "running": "green",
    "founding": "yellow",
    "waiting": "yellow",
    "ended": "cyan",
    "empty": "red",
    "lost": "red",
}
_FOREVER = 48 * 3600.0


def screen_of(report: Report, *, lines: int | None = None) -> RenderableType:
    """Return what to print.

    Args:
        report: The answers.
        lines: How many lines there are; None: as many as it takes. Then ranks with nothing remarkable are left out.
    """
    parts: list[RenderableType] = []
    if report.run is not None:
        parts.append(plain(f"run {report.run} on {report.store}", style="bold"))
    if report.iteration:
        parts += _progress(report)
    if report.savepoints is not None:
        parts += map(plain, _savepoints(report, report.savepoints))
    if report.spares:
        parts.append(plain(f"spares: {listed(list(report.spares))}"))
    parts.append(Text.assemble((report.state, f"bold {_STYLES[report.state]}"), plain(f": {report.summary}")))
    if report.waiting is not None:
        parts += [Padding(plain(line), (0, 0, 0, 2)) for line in report.waiting.advice]
    for cause in report.causes:
        if cause.text not in report.summary:
            parts.append(plain(cause.text, style="yellow"))
            parts += [Padding(plain(cause.advice), (0, 0, 0, 2))] * bool(cause.advice)
    if report.slowest is not None and report.state == "running" and report.savepoints is None:  # else a cause
        slow = report.slowest
        parts.append(
            f"rank {slow.rank} is slow: of {slow.step:.3g} s for each step, the others wait {slow.waited:.3g} s"
        )
    if report.last_error is not None and report.state != "ended":
        parts.append(plain(f"The last error in a loop body, perhaps an old one: {report.last_error}"))
    if report.processes:
        parts += ["", _table(report, None if lines is None else max(4, lines - len(parts) - 8))]
    if report.savepoints is not None and report.savepoints.faults:
        parts += ["", _faults(report.savepoints, None if lines is None else max(1, (lines - len(parts) - 6) // 2))]
    return Group(*parts)


def plain(text: str, style: str = "") -> Text:
    """Text from a rank or a store, in which neither control characters nor the markup of rich have any effect."""
    return Text(printable(text), style=style)


def _progress(report: Report) -> Iterator[Text]:
    """Two lines, which fit into 80 columns each."""
    moves = [f"iteration {report.iteration}"]
    if report.rate is not None and report.rate >= 0.1:
        moves.append(f"{report.rate:.3g} per second")
    if report.world_size is not None:
        moves.append(f"{sum(process.takes_part for process in report.processes)} of {report.world_size} ranks")
    yield Text(" · ".join(moves))
    has = []
    if report.committed is not None:
        since = "" if report.counted_from == 1 else f" since iteration {report.counted_from}"
        # The counts are those of the last heartbeat.
        has.append(f"updates{since}: at least {report.committed} committed, {report.failed} failed")
    if report.position is not None:
        has.append(f"position {report.position} or more")  # it is told every five seconds
    if report.keys is not None:
        has.append(f"{report.keys} keys")
    yield Text(" · ".join(has))


def _savepoints(report: Report, told: Savepoints) -> Iterator[str]:
    """The steps, the last savepoint, and how savepoints are taken."""
    moves = [f"step {report.position}"]
    if report.rate:
        moves.append(f"{report.rate:.3g} per second" if report.rate >= 0.1 else f"{span(1 / report.rate)} for each")
    full = told.full_size or report.world_size
    yield " · ".join(
        [*moves, f"{report.world_size} of " * (report.world_size != full) + f"{full} rank{'s' * (full != 1)}"]
    )
    if told.machines:
        yield f"machines of the last start: {listed(list(told.machines))}"
    elif len(set(told.positions)) > 1:
        yield f"steps by rank: {listed(list(map(str, told.positions)))}"
    kept = ["no savepoint yet"]
    if (latest := told.latest) is not None:
        age = f", {span(latest.age, fine=True)} old" * (not told.ended)
        kept = [f"savepoint of step {latest.position}{age}", f"{latest.size / 2**20:,.1f} MiB"]
    kept += ["in files"] * told.in_files
    yield " · ".join([*kept, "no checkpoint" if told.checkpoint is None else f"checkpoint of step {told.checkpoint}"])
    taken = [f"savepoints: {told.committed} committed"]
    if told.every:
        taken.append(f"every {told.every} steps" if told.every > 1 else "every step")
    elif told.interval:
        taken.append(f"every {span(told.interval, fine=True)}")
    yield " · ".join(taken + [f"each pauses for {span(told.pause, fine=True)}"] * bool(told.committed))
    transfers = [each for each in told.transfers or () if each != report.summary]
    yield from transfers[:_TRANSFERS]
    if transfers[_TRANSFERS:]:
        yield f"and {len(transfers) - _TRANSFERS} more transfers"
    if told.refusal is not None:
        yield f"the last savepoint has failed: {told.refusal}"


def _faults(told: Savepoints, most: int | None) -> RenderableType:
    shown = told.faults[-most:] if most else told.faults
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in ("step", "savepoint", "pause", "repeated"):
        table.add_column(name, justify="right", no_wrap=True)
    table.add_column("fault", overflow="fold")
    for fault in shown:
        table.add_row(
            str(fault.position),
            "none" if fault.age is None else f"{span(fault.age, fine=True)} old",
            "" if fault.seconds is None else span(fault.seconds, fine=True),
            "" if fault.repeated is None else str(fault.repeated),
            plain(f"rank {fault.rank} {fault.reason}"),
        )
    hidden = told.failures - len(shown)
    return Group(table, f"and {hidden} before these") if hidden > 0 else table


def _table(report: Report, most: int | None) -> RenderableType:
    shown = list(report.processes)
    if most is not None and len(shown) > most:
        shown = sorted(sorted(shown, key=_place)[:most], key=lambda process: (not process.takes_part, process.rank))
    barrier = report.state == "waiting"  # else everybody comes and goes
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in ("rank", "incarnation", "process", "iteration", "heartbeat", *["barrier"] * barrier, "takes part"):
        table.add_column(name, overflow="fold", justify="right" if name in ("rank", "iteration") else "left")
    for process in shown:
        table.add_row(
            str(process.rank),
            process.incarnation,
            "?" if process.pid is None else plain(f"{process.host}:{process.pid}"),
            "" if process.iteration is None else str(process.iteration),
            Text(_heartbeat(process), style="" if process.heartbeat == "beating" else "red"),
            *[_barrier(process)] * barrier,
            _part(process),
            style="" if process.takes_part else "dim",
        )
    hidden = len(report.processes) - len(shown)
    return Group(table, f"and {hidden} more, with nothing to say about them") if hidden else table


def _place(process: Process) -> int:
    """Who comes first where there is no room for all: whoever the others wait for."""
    if process.arrived is False:
        return 0
    return 1 if process.heartbeat != "beating" else 2 if not process.takes_part else 3


def _heartbeat(process: Process) -> str:
    if process.heartbeat_age is None:
        return process.heartbeat
    if process.heartbeat_age_is_exact:
        return f"{span(process.heartbeat_age)} ago"
    # Nobody has seen it come. Its own clock says when it was sent, if that clock can be right.
    said = time.time() - (process.sent_at or 0.0)
    return f"{span(said)} ago?" if 0 <= said < _FOREVER else "ok" if process.heartbeat == "beating" else "silent"


def _barrier(process: Process) -> str:
    if not process.takes_part or process.arrived is None:
        return ""
    return f"arrived {span(process.arrived_for or 0.0)} ago" if process.arrived else "missing"


def _part(process: Process) -> str:
    if process.restart is not None:
        return "restarting" if process.restart == "pending" else "never again"
    if process.takes_part:
        return "yes" if process.holds_state else "gets the state"
    return "joins" if process.arrived_for is not None else "no"

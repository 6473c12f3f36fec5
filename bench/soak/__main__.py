"""Run a long training under faults, validate its recording, and check the logs of the ranks.

bench/README.md has the method and the result.
"""

import bisect
import itertools
import json
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import click
from rich.console import Console
from rich.table import Table

from bench import provenance
from bench.soak.checks import stand_still, violations
from bench.soak.history import History
from bench.soak.run import Soak
from bench.soak.savepoints.run import SavepointSoak
from bench.soak.schedule import COLLECTIVE_TIMEOUT, Schedule, load, plan
from bench.soak.shrink import shrink
from coxless_model.runs import itf
from coxless_traces.validate.verdict import prefix, validate

SCHEDULE, SMALLEST = "schedule.json", "smallest.json"


def recoveries(history: History) -> list[float]:
    """For each fault, the seconds until the first iteration that began after it was decided."""
    times = sorted(line["t"] for line in history.records().values())
    begun = [
        bisect.bisect_left(times, done.at) + 1 for done in history.done
    ]  # the first decision after it begins that iteration
    return [times[index] - done.at for index, done in zip(begun, history.done, strict=True) if index < len(times)]


def quantile(values: list[float], share: float) -> float:
    """The value below which this share of the values lies."""
    return sorted(values)[int(share * (len(values) - 1))]


def report(history: History, soak: Soak, folder: Path) -> tuple[dict[str, str], dict[str, list[str]]]:
    """The rows of the table, and the violations."""
    wrong = violations(history)
    began = time.perf_counter()
    verdict = validate(folder / "recording")
    took = time.perf_counter() - began
    if not verdict.holds:
        what = [verdict.why] if not verdict.admitted else []
        what += [f"{flaw.file}:{flaw.line}: {flaw.what}" for flaw in verdict.flaws] + list(verdict.broken)
        trace = prefix(verdict, "the explained prefix of the soak")
        if trace is not None:
            itf.write(folder / "prefix.itf.json", trace)
            what.append(f"{verdict.explained} of {verdict.lines} lines explained; they are the trace prefix.itf.json")
        wrong["the model admits the recording"] = what
    counts: Counter[str] = Counter()
    for done in history.done:
        counts[done.kind] += done.count
    times = recoveries(history) or [0.0]
    hangs = [line["seconds"] > COLLECTIVE_TIMEOUT for life in history.lives for line in life.of("hang")]
    rows = {
        "SIGKILL of a rank": f"{counts['kill'] + counts['self-kill']} ({counts['self-kill']} at a chosen "
        "protocol step)",
        "SIGTERM of a rank": str(counts["term"]),
        "SIGSTOP of a rank": f"{counts['stop'] + counts['long stop']} ({counts['long stop']} longer than the "
        "heartbeat timeout)",
        "exceptions in a step": str(sum(len(life.of("error")) for life in history.lives)),
        "hangs with live heartbeats": f"{len(hangs)} ({sum(hangs)} longer than the collective timeout)",
        "SIGKILL of the store": str(counts["store"]),
        "store connections cut": str(counts["cut"]),
        "state transfers cut": _struck(history),
        "evictions": str(len(history.evictions())),
        "faults skipped": str(len(soak.left_out)),
        "iterations": str(len(history.records())),
        "committed": str(len(history.committed())),
        "processes that joined": str(sum(bool(life.of("decided")) for life in history.lives)),
        "recovery time (fault to the end of the next full iteration)": (
            f"median {statistics.median(times):.2f} s, p95 {quantile(times, 0.95):.2f} s, max {max(times):.2f} s"
        ),
        "longest stall": f"{stand_still(history)[0]:.1f} s",
        "keys left in the store": str(history.keys),
        "trace validation": f"{verdict.explained} of {verdict.lines} lines admitted by the model, in {took:.1f} s",
        "violations": str(sum(map(len, wrong.values()))),
    }
    return rows, wrong


def _struck(history: History) -> str:
    ways = Counter(line["what"] for life in history.lives for line in life.of("struck"))
    return f"{ways.total()} ({ways['die']} by the death of the receiver)"


def markdown(rows: dict[str, str], savepoints: dict[str, str], command: str) -> str:
    """The text of soak.md, for `python -m bench.publish`."""
    lines = [f"{provenance(command)}."]
    for title, table in ("`DataParallel`, 4 ranks", rows), ("`coxless.track`, 3 ranks, standby", savepoints):
        if table:
            lines += ["", f"| {title} | |", "|---|---|", *(f"| {name} | {value} |" for name, value in table.items())]
    return "\n".join(lines) + "\n"


@click.command(help=__doc__)
@click.option(
    "--minutes",
    type=click.FloatRange(min=0),
    default=1.0,
    show_default=True,
    help="For `DataParallel`; 0: leave it out.",
)
@click.option(
    "--savepoint-minutes",
    type=click.FloatRange(min=0),
    default=0.0,
    help="Then run a script with `coxless.track` for so long. Its launcher is killed, too.",
)
@click.option("--seed", type=int, default=7, show_default=True)
@click.option(
    "--schedule",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Run the schedule in this file.",
)
@click.option("--plan", "only_plan", is_flag=True, help="Only print how many faults are planned.")
@click.option("--folder", type=click.Path(path_type=Path), help="New folder for the output of the run.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@click.option(
    "--shrink",
    "shrink_minutes",
    type=click.FloatRange(min=0),
    default=10.0,
    show_default=True,
    help="Minutes for shrinking a schedule that fails; 0: do not shrink.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the results to soak.md in this folder.",
)
def main(
    minutes: float,
    savepoint_minutes: float,
    seed: int,
    file: Path | None,
    only_plan: bool,
    folder: Path | None,
    as_json: bool,
    shrink_minutes: float,
    out: Path | None,
) -> None:
    if not (minutes or savepoint_minutes or file):
        raise click.UsageError("no part has any minutes")
    try:
        schedule: Schedule = plan(minutes, seed) if file is None else load(file)
    except ValueError as error:
        raise click.ClickException(str(error)) from None
    if only_plan:
        click.echo(json.dumps(schedule.counts(), indent=1, sort_keys=True))
        return
    if folder is not None and folder.exists():
        raise click.ClickException(f"{folder} exists already: name a new folder")
    folder = (folder or Path(tempfile.mkdtemp(prefix="coxless-soak-")) / "run").absolute()
    command = f"python -m bench.soak {f'--schedule {file}' if file else f'--minutes {minutes:g} --seed {seed}'}"
    command += f" --savepoint-minutes {savepoint_minutes:g}" if savepoint_minutes else ""
    began = time.monotonic()
    rows: dict[str, str] = {}
    wrong: dict[str, list[str]] = {}
    savepoints: dict[str, str] = {}
    also: dict[str, list[str]] = {}
    try:
        if minutes or file:
            history, rows, wrong = once(schedule, folder)
            rows["wall time"] = f"{history.ended - began:.0f} s"
        if savepoint_minutes:
            savepoints, also = SavepointSoak(savepoint_minutes, seed, folder / "savepoints").run()
    except KeyboardInterrupt:
        click.echo(f"\n{command} was interrupted; its output is in {folder}", err=True)
        raise SystemExit(130) from None
    found = wrong | {f"savepoints: {name}": what for name, what in also.items()}
    if as_json:
        told = {"command": command, "folder": str(folder), "table": rows, "savepoints": savepoints, "violations": found}
        click.echo(json.dumps(told, indent=1))
    else:
        table = Table(title=command, show_header=False)
        for name, value in (rows | {f"savepoints: {name}": value for name, value in savepoints.items()}).items():
            table.add_row(name, value)
        Console().print(table)
        for name, what in found.items():
            for each in what[:10]:
                click.echo(f"{name}: {each}")
    if out is not None:
        out.mkdir(parents=True, exist_ok=True)
        (out / "soak.md").write_text(markdown(rows, savepoints, command), encoding="utf-8")
    if found:
        again = f", and --schedule {folder}/{SCHEDULE} repeats it" if wrong else ""
        click.echo(f"{command} failed; everything is in {folder}{again}", err=True)
        if wrong and shrink_minutes:
            smaller(schedule, folder, shrink_minutes * 60)
        raise SystemExit(1)


def once(schedule: Schedule, folder: Path) -> tuple[History, dict[str, str], dict[str, list[str]]]:
    """Run a schedule in a new folder. Returns the history, the rows of the table, and the violations."""
    folder.mkdir(parents=True)
    schedule.write(folder / SCHEDULE)
    tell = (lambda line: click.echo(f"\r{line}", nl=False, err=True)) if sys.stderr.isatty() else (lambda line: None)
    soak = Soak(schedule, folder, tell)
    history = soak.run()
    return history, *report(history, soak, folder)


def smaller(schedule: Schedule, folder: Path, seconds: float) -> None:
    """Look for a smaller schedule that fails too, and print where it is."""
    numbers = itertools.count(1)

    def fails(candidate: Schedule) -> bool:
        *_, wrong = once(candidate, folder / f"smaller{next(numbers)}")
        return bool(wrong)

    best = shrink(schedule, fails, seconds=seconds)
    best.write(folder / SMALLEST)
    click.echo(
        f"{len(best.faults)} of its {len(schedule.faults)} faults are enough: --schedule {folder}/{SMALLEST}", err=True
    )


if __name__ == "__main__":
    main()

"""Measures what the death and the return of a rank cost `DataParallel`.

The results are written after each job: recovery.md, the phases of a recovery in recovery_phases.md, and all values in
recovery.json.
"""

import itertools
import json
import subprocess
import time
from pathlib import Path
from typing import TextIO
from unittest import mock

import click
from tests.forked import Forked

from bench import command_line, provenance
from bench.recovery import floor, job, restart
from bench.recovery.cases import KINDS, TINY, Case
from bench.recovery.figures import figures_of
from bench.recovery.report import Results, markdown, phases

PARTS = ("faults", "sockets", "heartbeat", "restart")
SLOW = 512
"""From so many MiB on, a step with Adam takes seconds."""


@click.command(help=__doc__)
@click.option("--kind", "kinds", type=click.Choice(list(KINDS)), multiple=True, default=list(KINDS), show_default=True)
@click.option(
    "--mib",
    "sizes",
    type=click.IntRange(0),
    multiple=True,
    default=[TINY, 100, 1024],
    show_default=True,
    help="The size of the state. 0 is the tiny model, with which a death is compared.",
)
@click.option("--only", "parts", type=click.Choice(PARTS), multiple=True, default=PARTS, show_default=True)
@click.option("--kills", type=click.IntRange(1), help="In each job.  [default: 2 to 5, by the time that each takes]")
@click.option("--logs", is_flag=True, help="Also write the events of the ranks, a file for each job.")
@click.option("--redo", type=click.File(), help="Run nothing: write the tables of this recovery.json again.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(
    kinds: tuple[str, ...],
    sizes: tuple[int, ...],
    parts: tuple[str, ...],
    kills: int | None,
    logs: bool,
    redo: TextIO | None,
    out: Path,
) -> None:
    out.mkdir(parents=True, exist_ok=True)
    began, results = time.monotonic(), Results(provenance(command_line("bench.recovery")))

    def save(done: str) -> None:
        (out / "recovery.md").write_text(markdown(results), encoding="utf-8")
        (out / "recovery_phases.md").write_text(phases(results), encoding="utf-8")
        (out / "recovery.json").write_text(json.dumps(results.as_json()) + "\n", encoding="utf-8")
        click.echo(f"[{time.monotonic() - began:.0f} s] {done}", err=True)

    def measure(case: Case, kills: int) -> None:
        if case.mib != TINY and case.mib not in results.floors:
            results.floors[case.mib] = floor.measure(case.mib)
        rows = job.run(case, kills)
        if logs:
            name = "-".join(["recovery", *map(str, case)])
            (out / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
        results.cases[case] = figures_of(rows)
        save(case.title)

    if redo is not None:
        try:
            results = Results.from_json(json.load(redo))
        except (ValueError, KeyError, TypeError) as error:
            raise click.BadParameter(f"{redo.name} is no recovery.json: {error!r}", param_hint="--redo") from None
        save(f"written to {out}")
        return
    # The start of a process is not measured here, so each is a fork of one that has imported torch.
    with mock.patch.object(subprocess, "Popen", Forked):
        if "faults" in parts:
            for mib, kind in itertools.product(sizes, kinds):
                measure(Case(kind, mib), kills or (3 if kind == "adam" and mib >= SLOW else 5))
        if "sockets" in parts:
            measure(Case("frozen", TINY, marked=False, sockets=True), kills or 5)
        if "heartbeat" in parts:
            measure(Case("frozen", TINY, marked=False), kills or 2)
    for name in ("cold", "warm") if "restart" in parts else ():
        results.restarts[name] = restart.measure(kills or 3, warm=name == "warm")
        save(f"{name} restarts")
    click.echo(markdown(results))


if __name__ == "__main__":
    main()

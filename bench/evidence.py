"""Runs one of the long checks, and writes its summary to out/bench/NAME.md.

`verify` has the bounded searches and the mutants of `coxless verify`. `proof` has `coxless prove`, and the refinement
between proof and model. `cover` replays every transition of the model on a TCPStore. `cut_points` cuts a connection at
every point of a short run.

The results are counts, so the machine may do other work meanwhile. Each takes minutes. A check that fails is in the
summary, and the exit code is then 1.
"""

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from bench import command_line, provenance
from coxless_model.checker.results import Limits, Verdict
from coxless_model.cli.verify import JOBS, Row, exit_code, verified

COVERS = (
    "--ranks 2 --iterations 2 --crashes 1 --restarts 1 --suspicions 1",
    "--ranks 3 --iterations 2 --symmetry",
    "--ranks 3 --iterations 2 --crashes 1 --symmetry",
    "--ranks 3 --iterations 1 --crashes 1 --restarts 1 --suspicions 1 --symmetry",
)
REFINEMENTS = ("--crashes 1 --restarts 1 --suspicions 1 --join-timeouts 0", "verified --sample 1000")
CUT_POINTS = "tests/impl/runtime/failures/connections/test_cut_points.py"


class Summary(NamedTuple):
    lines: list[str]
    passed: bool


def table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    first, *rest = ("| " + " | ".join(map(str, row)) + " |" for row in (header, *rows))
    return ["", first, "|---" * len(header) + "|", *rest] if rest else []


def run(arguments: str, **environment: str) -> tuple[str, bool]:
    """Run `python -m ARGUMENTS`, and return its output and whether it has passed."""
    command = [sys.executable, "-m", *arguments.split()]
    done = subprocess.run(command, env=os.environ | environment, stdout=subprocess.PIPE, text=True, check=False)
    click.echo(done.stdout, err=True)
    return done.stdout, done.returncode == 0


def short(bounds: str) -> str:
    """The bounds of a search in fewer words: "2x3: crash, 2 hangs"."""
    text = re.sub(r"(\d+) ranks? x (\d+) iterations;", r"\1x\2:", bounds)
    return re.sub(r"clean-up may lag (\d+) deletions", r"lag \1", re.sub(r"(?<=[:,] )1 ", "", text))


def searches(rows: Sequence[Row]) -> list[str]:
    """A table of bounds for each set of properties, and what has caught each stale read and each mutant."""
    tables: dict[str, list[tuple[str, str]]] = defaultdict(list)
    fates: dict[str, dict[str, list[str]]] = {"stale": defaultdict(list), "mutant": defaultdict(list)}
    for row in rows:
        if row.job.kind in fates:
            spared = "none, equivalent" if exit_code([row]) == 0 else "**none**"
            fate = row.killed_by or (spared if row.verdict is Verdict.HOLDS else "**undetermined**")
            fates[row.job.kind][fate].append(row.job.guard)
        else:
            verdict = "" if row.verdict is Verdict.HOLDS else f" **{row.verdict}**"
            states = (f"{row.states:,}" if row.states else "-") + verdict + (f" ({row.remark})" if row.remark else "")
            tables[row.properties].append((short(row.job.bounds), states))
    lines = [
        "Bounds are ranks x iterations: faults, one of each unless a number is given. *Lag* is how many deletions the",
        "clean-up may be behind. The properties hold in every row that names no other verdict.",
    ]
    for properties, found in tables.items():
        lines += table([properties, "states"], found)
    for kind, title in (("stale", "traces with one arbitrarily stale read"), ("mutant", "mutants")):
        caught = sorted(fates[kind].items())
        count = sum(len(names) for _, names in caught)
        lines += table(["violated", f"{count} {title}"], [(fate, ", ".join(names)) for fate, names in caught])
    return lines


def verify() -> Summary:
    rows = verified(JOBS, Limits(), 1, lambda row: click.echo(f"{row.job.bounds}: {row.verdict}", err=True))
    return Summary(searches(rows), exit_code(rows) == 0)


def refinements(output: str) -> list[tuple[str, str]]:
    """The table of `coxless refinement`, with the bounds that have the same result in one row."""
    bounds = defaultdict(list)
    for name, transitions, verdict in re.findall(r"^\| (\d.*?) \| (.*?) \| (.*?) \|", output, re.MULTILINE):
        bounds[f"{transitions} transitions: {verdict}"].append(short(name))
    return [
        (f"refinement at {names[0] if len(names) == 1 else f'each of {len(names)} verified bounds'}", result)
        for result, names in bounds.items()
    ]


def proof() -> Summary:
    output, passed = run("coxless prove --no-cache", COLUMNS="200")
    size = re.search(r"\d+ obligations, each put to [^:]*", output)
    rows = [("proof", f"{size[0] if size else 'no obligations'}: {'proved' if passed else '**not proved**'}")]
    for options in REFINEMENTS:
        output, agreed = run(f"coxless refinement {options}")
        rows += refinements(output) + ([] if agreed else [(f"`coxless refinement {options}`", "**failed**")])
        passed &= agreed
    return Summary(table(["check", "result"], rows), passed)


def cover() -> Summary:
    rows, passed = [], True
    for options in COVERS:
        output, agreed = run(f"coxless cover {options} --target tcp --json")
        cells = ["-", "-", "**failed**"]
        if agreed:
            found = json.loads(output)
            taken, there = (sum(found[key].values()) for key in ("taken", "there"))
            cells = [f"{taken} of {there}", found["steps"], "no difference"]
        rows.append([f"`{options}`", *cells])
        passed &= agreed
    return Summary(table(["`coxless cover --target tcp`", "transitions", "steps", "verdict"], rows), passed)


def cut_points() -> Summary:
    output, passed = run(f"pytest -q -s {CUT_POINTS}", COXLESS_CUTS="all")
    ways = re.findall(r"([a-z][a-z ,]*): (\d+) of \d+ points in (\d+) runs; (\d+) runs failed, (\d+) points", output)
    points, runs, failed, missed = (sum(int(way[column]) for way in ways) for column in range(1, 5))
    total = f"{points} points in {runs} runs: {failed} runs failed, and {missed} points did not come."
    lines = [total + ("" if passed else " **The test has failed.**")]
    return Summary(lines + table(["cut", "points"], [way[:2] for way in ways]), passed)


CHECKS: dict[str, Callable[[], Summary]] = {each.__name__: each for each in (verify, proof, cover, cut_points)}


@click.command(help=__doc__)
@click.argument("name", type=click.Choice(list(CHECKS)))
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(name: str, out: Path) -> None:
    out.mkdir(parents=True, exist_ok=True)
    head = f"{provenance(command_line('bench.evidence'))}."
    lines, passed = CHECKS[name]()
    text = "\n".join([head, *lines]) + "\n"
    (out / f"{name}.md").write_text(text, encoding="utf-8")
    click.echo(text)
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()

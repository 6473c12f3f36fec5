"""A start, a short job and a resume under `coxless run`, each in turns with the unmodified script under torchrun."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click

from bench import command_line, provenance, result_name
from bench.launches import script
from bench.recovery.savepoints.__main__ import Row, table

COLUMNS = (
    *("what", "torchrun, s", "coxless / torchrun (least to most)"),
    *("torchrun, processor s", "processor time / torchrun (least to most)"),
)


class Case(NamedTuple):
    """The time between two marks of a job. Of a mark that comes twice, the later one counts."""

    title: str
    begin: str
    end: str
    steps: int
    flags: Sequence[str] = ()
    ranks: int = 2
    mib: int = 0
    mode: str = "tracked"


def cases(steps: int, mib: int) -> dict[str, Case]:
    title, every = f"from the built model to the first step of a resume, {mib} MiB", script.SAVED_AT
    resume = Case(title, "built", "first step", every + 2, [f"--savepoint-every={every}"], 1, mib)
    return {
        "start": Case("from the command to the first step", "command", "first step", 1),
        "short": Case(f"a job's first {steps} short steps", "first step", "end", steps),
        "no-standby": Case(f"{steps} short steps with `--no-standby`", "first step", "end", steps, ["--no-standby"]),
        "resume": resume._replace(mode="warm"),
        "cold-resume": resume._replace(title=f"{title}, `--no-standby`", flags=[*resume.flags, "--no-standby"]),
    }


def seconds_of(case: Case, state: str | None) -> list[float]:
    """On the clock, and the processor time of all the job's processes. state None: the unmodified script."""
    with tempfile.TemporaryDirectory(prefix="coxless-bench-") as folder:
        launcher = ["coxless", "run", f"--state={state}", f"--events={folder}/events", *case.flags]
        if state is None:
            launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
        command = [
            sys.executable,
            "-m",
            *launcher,
            f"--nproc-per-node={case.ranks}",
            "--max-restarts=1",
            script.__file__,
        ]
        command += [case.mode if state else "plain", str(case.steps), str(case.mib), folder]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TMPDIR": folder}
        marks = {"command": [time.monotonic(), 0.0]}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=600)
        if done.returncode:
            raise click.ClickException(f"a job has failed:\n{done.stderr[-6000:]}")
        marks |= dict(map(json.loads, Path(folder, "marks").read_text().splitlines()))
    return [end - begin for begin, end in zip(marks[case.begin], marks[case.end], strict=True)]


def measure(case: Case, state: str, pairs: int) -> Row:
    taken: dict[str | None, list[list[float]]] = {None: [], state: []}
    for pair in range(pairs):
        for side in reversed(taken) if pair % 2 else taken:
            taken[side].append(seconds_of(case, side))
    cells = [case.title]
    for clock in (0, 1):
        ratios = [ours[clock] / theirs[clock] for theirs, ours in zip(*taken.values(), strict=True)]
        cells.append(f"{median(each[clock] for each in taken[None]):.2f}")
        cells.append(f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")
    return tuple(cells)


@click.command(help=__doc__)
@click.option("--only", type=click.Choice(list(cases(0, 0))), multiple=True, help="A row; by default all.")
@click.option("--state", type=click.Choice(["inferred", "explicit"]), default="inferred", show_default=True)
@click.option("--pairs", type=click.IntRange(1), default=5, show_default=True, help="Pairs of jobs for each row.")
@click.option("--steps", type=click.IntRange(50), default=2500, show_default=True, help="Of the short job.")
@click.option("--mib", type=click.IntRange(48), default=768, show_default=True, help="Of the resume, in steps of 48.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(only: Sequence[str], state: str, pairs: int, steps: int, mib: int, out: Path) -> None:
    known = cases(steps, mib // 48 * 48)
    rows = [measure(known[name], state, pairs) for name in only or known]
    text = f"{provenance(command_line('bench.launches'))}. Medians of {pairs} pairs.\n{table(COLUMNS, rows)}"
    out.mkdir(parents=True, exist_ok=True)
    (out / result_name("launches", state)).write_text(text, encoding="utf-8")
    click.echo(text)


if __name__ == "__main__":
    main()

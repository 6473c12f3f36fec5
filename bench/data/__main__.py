"""What `track` costs beside large data, beyond the unmodified script: at the start, an epoch, a savepoint and a resume.

Each shape runs at a tenth of its size, at its size, and at its size with forked loader workers.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import click

from bench import command_line, provenance, result_name
from bench.data.script import EPOCHS, EVERY, KILLED_AT, STEPS
from bench.data.shapes import SHAPES

Life = dict[str, Any]
_FIRST_STEPS = 5
"""So many steps count as part of a start or a resume: they prepare the slots, and check the resume."""


class Costs(NamedTuple):
    """Processor seconds beyond the unmodified script's."""

    start: float
    epoch: float
    savepoint: float
    resume: float


def costs(plain: Life, first: Life, second: Life) -> Costs:
    """Compare each step of the tracked job, before and after its kill, with the same step of the plain one."""
    before, after = (
        [each - plain["seconds"][step] for step, each in life["seconds"].items() if step != "set-up"]
        for life in (first, second)
    )
    epoch = statistics.median(before[STEPS : EPOCHS * STEPS : STEPS])
    savepoint = statistics.median(before[EVERY:KILLED_AT:EVERY])
    return Costs(sum(before[:_FIRST_STEPS]), epoch, savepoint, sum(after[:_FIRST_STEPS]))


def lives(shape: str, count: int, workers: int, mode: str, state: str) -> list[Life]:
    launcher = ["-m", "coxless", "run", "--ranks", "1", "--savepoint-every", str(EVERY)] * (mode == "tracked")
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, *launcher, "-m", "bench.data.script", shape, str(count), str(workers), mode, folder]
        env = os.environ | {"OMP_NUM_THREADS": "1", "COXLESS_RESCUE": folder, "COXLESS_STATE": state}
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        if done.returncode:
            raise click.ClickException(f"the {mode} job beside {shape} has failed:\n{done.stderr}")
        return [json.loads(line) for line in Path(folder, "lives").read_text().splitlines()]


def row(shape: str, count: int, workers: int, state: str) -> str:
    (plain,), (first, second) = (lives(shape, count, workers, mode, state) for mode in ("plain", "tracked"))
    if second["weights"] != plain["weights"]:
        raise click.ClickException(f"beside {shape} the resumed job has ended with other weights")
    seconds = [f"{each:z.2f}" for each in (plain["seconds"]["set-up"], *costs(plain, first, second))]
    memory = f"{plain['mib']:.0f}", f"{first['mib'] / plain['mib']:.2f}"
    return "| " + " | ".join([f"{count:,} {SHAPES[shape].what}", str(workers), *seconds, *memory]) + " |"


@click.command(help=__doc__)
@click.option("--only", multiple=True, type=click.Choice(list(SHAPES)), help="A shape; by default all.")
@click.option("--scale", type=click.FloatRange(0.01), default=1.0, show_default=True, help="A factor for all sizes.")
@click.option("--workers", type=click.IntRange(1), default=2, show_default=True, help="Forked loader workers.")
@click.option("--state", type=click.Choice(["inferred", "explicit"]), default="inferred", show_default=True)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(only: tuple[str, ...], scale: float, workers: int, state: str, out: Path) -> None:
    out.mkdir(parents=True, exist_ok=True)
    lines = [
        f"{provenance(command_line('bench.data'))}. Each row is one pair of jobs. Times are processor seconds of the "
        "training thread: the unmodified script's set-up, and what `track` adds. Memory is the heap of the rank and "
        "its workers.",
        "",
        "| beside | workers | set-up | start | each epoch | each savepoint | resume | MiB, plain | memory / plain |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    click.echo("\n".join(lines))
    # Explicit state does not hold the order of a list that the loop shuffles.
    for shape in only or [name for name, each in SHAPES.items() if state == "inferred" or not each.shuffles]:
        count = round(SHAPES[shape].size * scale)
        for case in ((count // 10, 0), (count, 0), (count, workers)):
            lines.append(row(shape, *case, state))
            click.echo(lines[-1])
            (out / result_name("data", state)).write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()

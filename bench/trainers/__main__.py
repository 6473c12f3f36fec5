"""The command: `python -m bench.trainers`."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import click
import torch

from bench import command_line, print_and_save, provenance, trainers
from bench.gpu.tables import head, line, paired

SYSTEMS = "ddp", "crew", "savepoints"
WARM_UP = 12
"""DDP times its first ten steps, and rebuilds its buckets."""


class Plan(NamedTuple):
    size: str
    ranks: int
    timed: int
    after: int
    flags: tuple[str, ...]
    """For the job with savepoints."""


def run(plan: Plan, framework: str, system: str) -> tuple[float, float]:
    """Return the mean seconds of a step, and those that the steps after the kill have taken beyond that."""
    killed_at, has_kill = WARM_UP + plan.timed + 1, system != "ddp" and plan.ranks > 1
    steps = killed_at + plan.after * has_kill
    script = str(Path(__file__).with_name("train.py")), framework, system, plan.size, killed_at * has_kill, steps
    launcher = {
        "ddp": ("torch.distributed.run", "--local-addr", "127.0.0.1", "--standalone", "--nproc-per-node"),
        "crew": ("coxless", "run", "--ranks"),
        "savepoints": ("coxless", "run", "--savepoints", *plan.flags, "--ranks"),
    }[system]
    variables = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", *launcher, *map(str, (plan.ranks, *script))]
        done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
        if done.returncode:
            raise click.ClickException(f"{framework} with {system} has failed:\n{(done.stdout + done.stderr)[-4000:]}")
        if has_kill and not Path(folder, "killed").read_text():
            raise click.ClickException(f"{framework} with {system} has ended before its rank was back: raise --after")
        updates = [each.split() for each in Path(folder, "updates").read_text().splitlines()]
    first = {int(step): float(when) for step, when in reversed(updates)}
    step = (first[killed_at - 1] - first[WARM_UP]) / plan.timed
    return step, first[steps] - first[killed_at - 1] - (steps - killed_at + 1) * step


def table(plan: Plan, frameworks: tuple[str, ...], rounds: int) -> Iterator[str]:
    title = f"{plan.ranks} ranks train the {plan.size} model. A kill's loss includes the {plan.after} steps after it:"
    columns = "step with DDP, ms", "step, crew / DDP", "lost, crew, s", "lost, savepoints, s", "lost, crew / savepoints"
    yield from head(title, "Trainer", *columns)
    systems = SYSTEMS[: 2 + (plan.ranks > 1)]
    for framework in frameworks:
        steps, lost = ({system: list[float]() for system in SYSTEMS} for _ in range(2))
        for number in range(rounds):
            for system in systems[:: -1 if number % 2 else 1]:
                step, loss = run(plan, framework, system)
                steps[system].append(step)
                lost[system].append(loss)
        kills = ["-"] * 3
        if lost["savepoints"]:
            kills = [*(f"{fmean(lost[each]):.1f}" for each in SYSTEMS[1:]), paired(lost["crew"], lost["savepoints"])]
        yield line(framework, f"{fmean(steps['ddp']) * 1e3:.0f}", paired(steps["crew"], steps["ddp"]), *kills)


@click.command(help=trainers.__doc__)
@click.argument("frameworks", nargs=-1, type=click.Choice(["transformers", "lightning"]))
@click.option("--size", type=click.Choice(["tiny", "small", "large"]), default="small", show_default=True)
@click.option("--ranks", type=click.IntRange(1), default=2, show_default=True, help="With 1, none is killed.")
@click.option("--timed", type=click.IntRange(1), default=30, show_default=True, help="Steps before the kill.")
@click.option("--after", type=click.IntRange(1), default=60, show_default=True, help="Enough for the rank to return.")
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@click.option("--state", type=click.Choice(["inferred", "explicit"]), default="inferred", help="Of the savepoints.")
@click.option("--commit", default="unknown", help="The commit to name, in a copy of the project without git.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(
    frameworks: tuple[str, ...],
    size: str,
    ranks: int,
    timed: int,
    after: int,
    rounds: int,
    state: str,
    commit: str,
    out: Path,
) -> None:
    origin = provenance(command_line("bench.trainers")).replace("commit unknown", f"commit {commit}")
    gpus = torch.cuda.device_count()
    origin += f", with {gpus} {torch.cuda.get_device_name()}." if gpus else "."
    rows = table(
        Plan(size, ranks, timed, after, ("--state", state)), frameworks or ("transformers", "lightning"), rounds
    )
    print_and_save([origin, *rows], out / f"{'gpu-' * bool(gpus)}trainers.md")


if __name__ == "__main__":
    main()

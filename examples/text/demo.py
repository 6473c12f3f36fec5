"""Runs the job, kills a rank and then everything, and starts it again."""

import os
import re
import shlex
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import click
from examples.checks import recorded, show
from examples.text.history import History, Kill, read
from examples.text.job import Job
from examples.text.picture import draw
from examples.text.verdict import checks
from rich.console import Console

SCRIPT = os.path.relpath(Path(__file__).with_name("train.py"))
Faults = Sequence[tuple[float, int | None]]
"""The kills of a run, each as (share of the updates after which it comes, rank). None kills the whole job."""
Tell = Callable[..., None]


@dataclass(frozen=True)
class Plan:
    """The settings of the demo: the job's size, and which ranks are killed when."""

    folder: Path
    """An empty folder for all output."""
    ranks: int
    updates: int
    every: int
    """The number of updates from one checkpoint to the next."""
    limit: float
    """Seconds after which a start of the job is given up."""
    compare: bool = True
    """Whether the job runs without faults, too."""
    first: Faults = ((0.25, 0), (0.6, None))
    """The kills of the first launch, which end with that of the whole job."""
    second: Faults = ((0.8, 1),)
    """The kills of the second launch, which resumes from the checkpoint."""


def run(plan: Plan) -> bool:
    """Run the demo, which trains a language model through kills and a full restart. Return whether all checks pass."""
    began = time.monotonic()

    def tell(line: str, colour: str | None = None) -> None:
        click.secho(f"{time.monotonic() - began:6.1f} s  {line}", fg=colour)

    usual = None
    if plan.compare:
        tell("First the job without faults, to compare.", "blue")
        usual = start(plan, "without-faults", (), tell)
    tell("Now the job with faults.", "blue")
    first = start(plan, "with-faults", plan.first, tell)
    tell("The same command again.", "blue")
    second = start(plan, "with-faults", plan.second, tell)
    results = [*checks(plan.updates, plan.every, first, second, usual)]
    results += [recorded(folder) for folder in sorted(plan.folder.glob("*/recording-*"))]
    good = show(results, Console())
    draw(first, second, usual, plan.folder / "loss.svg")
    click.echo(f"The loss over the updates: {plan.folder / 'loss.svg'}")
    return good


def start(plan: Plan, name: str, faults: Faults, tell: Tell) -> History:
    """Launch the job once with these kills, wait for its end, and return what happened.

    Args:
        plan: the settings of the demo.
        name: the name of the job's folder. If it has checkpoints, the job resumes from them.
        faults: which ranks are killed when.
        tell: prints a line.
    """
    folder = plan.folder / name
    log = folder / "log"
    log.mkdir(parents=True)
    number = len(list(folder.glob("recording-*"))) + 1
    options = ["--folder", str(folder), "--updates", str(plan.updates), "--every", str(plan.every)]
    command = ["--ranks", str(plan.ranks), SCRIPT, *options]
    tell(f"coxless run {shlex.join(command)}", "blue")
    with Job(command, recording=folder / f"recording-{number}", limit=plan.limit) as job:
        kills = follow(job, [(share * plan.updates, rank) for share, rank in faults], log, tell)
        code = job.wait()
    if job.given_up:
        tell(f"This start is given up after {plan.limit:g} s.", "red")
    return read(log.rename(folder / f"log-{number}"), kills, code)


def follow(job: Job, faults: Faults, log: Path, tell: Tell) -> list[Kill]:
    """Print the job's output until it ends, send each kill when it is due, and return the kills that were sent.

    Args:
        job: the running job, which regularly prints its number of updates.
        faults: the kills, each as (number of updates after which it is due, rank). Rank None kills the whole job.
        log: the folder in which the ranks log their optimizer updates.
        tell: prints a line.
    """
    kills: list[Kill] = []
    for line in job.lines():
        tell(line)
        updates = re.match(r"\[rank \d+\] (\d+) updates, ", line)
        if updates is None or len(kills) == len(faults) or int(updates[1]) < faults[len(kills)][0]:
            continue
        rank = faults[len(kills)][1]
        if rank is None:
            job.kill()
        else:
            job.kill_rank(rank)
        tell(f"SIGKILL to {'the supervisor, the store and all ranks' if rank is None else f'rank {rank}'}", "red")
        kills.append(Kill(rank, read(log).reached))
    return kills

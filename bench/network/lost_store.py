"""Measures what the loss of the store's machine costs a job on `DataParallel`, and what the fence adds to a kill.

Three launchers have a host each, in network namespaces, and the last one runs the store. That needs root.
"""

import re
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest

from bench import command_line, print_and_save, provenance
from bench.network.__main__ import COMPUTE, figure
from bench.network.jobs import COXLESS, Job, System, running
from bench.network.rank import RANKS

_RANK = "-m bench.network.rank coxless"
MOVING = System(
    "the launchers' store",
    f"env STORE=h2:29400 coxless run --nnodes 2:3 --rdzv-backend c10d --rdzv-endpoint h2:29400 {_RANK}",
)
FIXED = System(
    "coxless serve", f"coxless run --nnodes 3 --min-ranks 2 --node-rank $RANK --store $STORE {_RANK}", COXLESS.server
)


def kill_a_rank(job: Job) -> None:
    pid = re.findall(r"imported in (\d+)", job.ranks[1].output)[-1]
    job.cluster.hosts[1].run(f"kill -9 {pid}")


ROWS: tuple[tuple[str, System, Callable[[Job], None]], ...] = (
    ("the store's machine vanishes", MOVING, lambda job: job.cluster.lose(job.cluster.hosts[2])),
    ("its launcher is killed", MOVING, lambda job: job.ranks[2].signal(signal.SIGKILL)),
    ("its launcher gets SIGTERM", MOVING, lambda job: job.ranks[2].signal(signal.SIGTERM)),
    ("a rank is killed", MOVING, kill_a_rank),
    ("a rank is killed", FIXED, kill_a_rank),
)


def pause(system: System, fault: Callable[[Job], None]) -> float:
    """The longest time between two commits, from the fault until the others train and its launcher has ended."""
    with running(system, 1, compute=COMPUTE) as (job,):
        struck = time.monotonic()
        fault(job)
        if fault is kill_a_rank:
            return job.pause(RANKS - 1, struck)
        job.ranks[2].wait()
        job.trains_on(RANKS - 1, time.monotonic(), count=10)
        return job.pause(RANKS - 1, struck)


def result(repeats: int) -> Iterator[str]:
    """Its lines."""
    yield (
        f"{provenance(command_line('bench.network.lost_store'))}, with {RANKS} ranks and steps of {COMPUTE:g} s. Each "
        f"figure is the median of {repeats} jobs, with their range.\n"
    )
    yield "| fault | store | the survivors' pause, ms |\n|---|---|---|"
    rounds = [[pause(system, fault) for _, system, fault in ROWS] for _ in range(repeats)]
    for (what, system, _), pauses in zip(ROWS, zip(*rounds, strict=True), strict=True):
        yield f"| {what} | {system.title} | {re.sub(r'[.][0-9]', '', figure(pauses, 0.001))} |"


@click.command(help=__doc__)
@click.option("--repeats", type=click.IntRange(1, 10), default=3, show_default=True, help="Of each measurement.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(repeats: int, out: Path) -> None:
    try:
        print_and_save(result(repeats), out / "lost_store.md")
    except pytest.skip.Exception as lack:  # that is how the hosts say what this machine lacks
        raise click.ClickException(str(lack)) from None


if __name__ == "__main__":
    main()

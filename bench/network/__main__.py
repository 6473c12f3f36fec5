"""Measures what a vanished machine, a cut link and a slow network cost, beside plain DDP and torchft.

Three ranks and the store have a host each, in network namespaces without a route out. That needs root and the programs
of `.ci/install`. A pause is the longest time between two commits of rank 0, which no fault hits.
"""

import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median

import click
import pytest
from tests.impl.launcher.cluster.hosts import Cluster

from bench import command_line, print_and_save, provenance
from bench.network.jobs import COXLESS, DDP, Job, System, running, torchft
from bench.network.rank import RANKS

COMPUTE = 0.1
"""Seconds of a step in the rows of the faults."""
SPREAD = 5.0
"""The faults are spread evenly over so many seconds, which is the interval of coxless's heartbeat."""
ROUND_TRIP = 0.075
BLOCK = 6
"""The steps of one measurement."""


def vanish(cluster: Cluster) -> None:
    cluster.lose(cluster.hosts[2])


def cut(cluster: Cluster) -> None:
    cluster.cut(cluster.hosts[1], cluster.hosts[2])


def pauses(system: System, fault: Callable[[Cluster], None], repeats: int) -> list[float]:
    """The survivors' pause in each of so many jobs."""
    with running(system, repeats, compute=COMPUTE) as jobs:
        time.sleep(SPREAD)  # past the first heartbeats
        struck = []
        for job in jobs:
            time.sleep(SPREAD / repeats)
            struck.append(time.monotonic())
            fault(job.cluster)
        return [job.pause(RANKS - 1, since) for job, since in zip(jobs, struck, strict=True)]


def step_seconds(job: Job) -> float:
    """The mean of the next block of steps."""
    first, *_, last = job.trains_on(RANKS, time.monotonic(), BLOCK + 1)
    return (last.time - first.time) / BLOCK


def kill_and_join(job: Job, into_the_step: float) -> tuple[float, float]:
    """The pauses when a rank is killed, so many seconds into a step, and when it returns."""
    job.trains_on(RANKS, time.monotonic(), count=1)
    time.sleep(into_the_step)
    killed = time.monotonic()
    job.ranks[2].signal(signal.SIGKILL)
    kill = job.pause(RANKS - 1, killed)
    started = time.monotonic()
    job.start(2)
    return kill, job.pause(RANKS, started)


def figure(values: Sequence[float], unit: float = 1.0) -> str:
    """The median and the range."""
    return f"{median(values) / unit:.1f} ({min(values) / unit:.1f} to {max(values) / unit:.1f})"


def slow_rows(system: System, repeats: int) -> Iterator[str]:
    with running(system, 1, round_trip=ROUND_TRIP) as (job,):
        hosts, steps, trips = job.cluster.running, [], []
        for number in range(repeats):
            steps.append(step_seconds(job))
            trips.append(job.cluster.round_trip(hosts[number % len(hosts)], hosts[(number + 1) % len(hosts)], count=5))
        measured = {"a step without faults": steps}
        if system is COXLESS:
            both = [kill_and_join(job, median(steps) * number / repeats) for number in range(repeats)]
            measured |= {"a kill": [kill for kill, _ in both], "a join": [join for _, join in both]}
    for what, seconds in measured.items():
        yield f"| {what} | {system.title} | {figure(seconds, median(trips))} | {figure(trips, 0.001)} |"


def result(python: Path | None, repeats: int) -> Iterator[str]:
    """Its lines. python: torchft's."""
    peers, versions = [], ""
    if python is not None:
        ask = "from importlib.metadata import version; print(version('torchft'), 'on torch', version('torch'))"
        peers, versions = (
            torchft(python),
            f", torchft {subprocess.check_output([python, '-c', ask], text=True).strip()}",
        )
    yield (
        f"{provenance(command_line('bench.network'))}{versions}, with {RANKS} ranks. Each figure is the median of "
        f"{repeats} measurements, with their range.\n"
    )
    yield "| fault | system | the survivors' pause, s |\n|---|---|---|"
    for system in (COXLESS, *peers):
        yield f"| a machine vanishes | {system.title} | {figure(pauses(system, vanish, repeats))} |"
    yield f"| a link between two ranks is cut | {COXLESS.title} | {figure(pauses(COXLESS, cut, repeats))} |"
    yield f"\n| at {1000 * ROUND_TRIP:g} ms | system | round trips | measured round trip, ms |\n|---|---|---|---|"
    for system in (DDP, *peers, COXLESS):
        yield from slow_rows(system, repeats)


@click.command(help=__doc__)
@click.option(
    "--torchft",
    "python",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="The Python of torchft's environment. Without it, torchft is left out.",
)
@click.option("--repeats", type=click.IntRange(1, 10), default=5, show_default=True, help="Of each measurement.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(python: Path | None, repeats: int, out: Path) -> None:
    try:
        print_and_save(result(python and python.absolute(), repeats), out / "network.md")
    except pytest.skip.Exception as lack:  # that is how the hosts say what this machine lacks
        raise click.ClickException(str(lack)) from None


if __name__ == "__main__":
    main()

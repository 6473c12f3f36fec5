"""Measures sharded replicas beside plain HSDP and torchft, and writes out/bench/sharded.md.

- *A step:* a job on `DataParallel` and one on plain HSDP take turns, in blocks of steps. A ratio is the median over
  pairs of blocks. The first step of a block does not count.
- *Peak memory:* the largest resident set of any rank in three steps, with layers of twice the width. glibc returns
  freed memory at once there, or its fragmentation would be most of the figure.
- *The stress:* one rank after the other is killed. Both systems restart its replica from a warm process. *The next
  update* is a survivor's first one without that replica. *Goodput* is the samples in committed updates per second, from
  the first kill to the end, over that of plain HSDP without kills. torchft's batch shrinks while a replica is out.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import psutil

from bench import command_line, print_and_save, provenance
from bench.sharded.workload import Work
from coxless.launcher.torch_environment import MALLOC
from coxless.stores.server import start_server

PATIENCE = 120.0
"""The longest wait, in seconds, for a job's next line."""
RETURNS_MEMORY = {"MALLOC_MMAP_THRESHOLD_": "131072", "MALLOC_TRIM_THRESHOLD_": "131072"}


class Job:
    """The folder of a running job."""

    def __init__(self, folder: Path, work: Work) -> None:
        self.folder, self.work = folder, work
        (folder / "work").write_text(json.dumps(work))
        (folder / "log").touch()

    def lines(self, key: str = "position") -> list[dict[str, Any]]:
        """Return the lines of the log that have this key."""
        return [each for each in map(json.loads, (self.folder / "log").read_text().split("\n")[:-1]) if key in each]

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + PATIENCE
        while not condition():
            if time.monotonic() > deadline:
                raise click.ClickException(f"a job stands still:\n{(self.folder / 'output').read_text()[-4000:]}")
            time.sleep(0.1)

    def await_block(self, number: int) -> None:
        ranks = self.work.replicas * self.work.shards
        self.until(lambda: sum(each["waits"] == number for each in self.lines("waits")) >= ranks)

    def await_all(self, since: float) -> None:
        """Wait for some updates of all replicas."""
        least = 3 * self.work.replicas * self.work.shards
        full = self.work.replicas
        self.until(lambda: sum(each["replicas"] == full and each["time"] > since for each in self.lines()) >= least)

    def peak(self) -> tuple[float, float]:
        """Return the largest resident set of a rank in MiB, and the most that one has grown since its imports."""
        lines = self.lines()
        return max(each["peak"] for each in lines) / 1024, max(each["peak"] - each["before"] for each in lines) / 1024


@contextmanager
def started(system: str, work: Work, python: str = sys.executable, malloc: Mapping[str, str] = MALLOC) -> Iterator[Job]:
    """Run a module of this package as a job, and kill all its processes at the end."""
    with ExitStack() as stack:
        job = Job(Path(stack.enter_context(TemporaryDirectory(prefix="coxless-bench-"))), work)
        lines = [""]
        if system == "plain":
            torchrun = "-m torch.distributed.run --standalone --local-addr 127.0.0.1 --monitor-interval 1"
            lines = [f"{torchrun} --nproc-per-node {work.replicas * work.shards}"]
        elif system == "with_coxless":
            flags = f"--store {stack.enter_context(start_server()).address} --run-id bench --restarts 999 --backoff 0"
            flags += f" --nnodes {work.replicas} --nproc-per-node {work.shards}" + " --standby" * (not work.block)
            lines = [f"-m coxless run --sharded {flags} --node-rank {each}" for each in range(work.replicas)]
        variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "SHARDS": str(work.shards)}
        # `coxless run` sets these for its ranks, and they change both time and memory.
        variables |= {**malloc, "TMPDIR": str(job.folder)}
        output = stack.enter_context((job.folder / "output").open("w"))
        for line in lines:
            command = [python, *line.split(), "-m", f"bench.sharded.{system}", str(job.folder)]
            process = psutil.Popen(command, env=os.environ | variables, stdout=output, stderr=subprocess.STDOUT)
            stack.callback(_end, process)
        yield job


def _end(process: psutil.Popen) -> None:
    with suppress(psutil.NoSuchProcess):
        process.suspend()  # or it would restart what is killed
        for each in (*process.children(recursive=True), process):
            with suppress(psutil.NoSuchProcess):
                each.kill()
    process.wait()


def block_of(job: Job, number: int) -> tuple[float, float]:
    """Run a block. Returns the seconds of a step, and the processor seconds of all ranks in one."""
    (job.folder / f"turn-{number}").touch()
    job.await_block(number + 1)
    first, last = number * job.work.block + 1, (number + 1) * job.work.block
    ends = [[each for each in job.lines() if each["position"] == position] for position in (first, last)]
    seconds = max(each["time"] for each in ends[1]) - max(each["time"] for each in ends[0])
    cpu = sum(each["cpu"] for each in ends[1]) - sum(each["cpu"] for each in ends[0])
    return seconds / (last - first), cpu / (last - first)


def stress(job: Job, kills: int, gap: float) -> tuple[list[float], float]:
    """Kill a rank every `gap` seconds. Returns the seconds to each next update, and the samples per second."""
    job.await_all(0.0)
    time.sleep(2 * gap)  # for the standby
    replicas, times = job.work.replicas, list[float]()
    for number in range(kills):
        victim = number % replicas, number // replicas % job.work.shards
        job.await_all(times[-1] + gap / 2 if times else 0.0)
        time.sleep(max(0.0, times[-1] + gap - time.monotonic()) if times else 0.0)
        os.kill(next(e["pid"] for e in reversed(job.lines()) if (e["replica"], e["rank"]) == victim), signal.SIGKILL)
        times.append(time.monotonic())
    time.sleep(gap)
    end, lines, pauses = time.monotonic(), job.lines(), []
    for killed, following in pairwise([*times, end]):
        without = [e["time"] for e in lines if killed < e["time"] < following and e["replicas"] < replicas]
        pauses += [min(without) - killed] if without else []
    updates = {each["position"]: each["samples"] for each in lines if times[0] < each["time"] <= end}
    return pauses, sum(updates.values()) / (end - times[0])


def spread(values: list[float], digits: int = 2) -> str:
    return f"{statistics.median(values):.{digits}f} [{min(values):.{digits}f}, {max(values):.{digits}f}]"


def measured(work: Work, blocks: int, kills: int, gap: float, torchft: str | None) -> Iterator[str]:
    state = 3 * 4 * work.layers * work.width * (work.width + 1) / 2**20
    yield (
        f"{provenance(command_line('bench.sharded'))}. {work.replicas} replicas of {work.shards} ranks train "
        f"{state:.0f} MiB of state on Gloo, and {4 * state:.0f} MiB in the rows on memory, with {work.rows} rows for "
        "each rank. The load average was "
        f"{os.getloadavg()[0]:.1f} before the run. Brackets hold the range."
    )
    with started("plain", work._replace(block=5)) as plain, started("with_coxless", work._replace(block=5)) as ours:
        plain.await_block(0)
        ours.await_block(0)
        pairs = [(block_of(plain, number), block_of(ours, number)) for number in range(blocks + 1)][1:]
    peaks = []
    for system in ("plain", "with_coxless"):
        with started(system, work._replace(block=3, width=2 * work.width), malloc=RETURNS_MEMORY) as job:
            block_of(job, 0)
            peaks.append(job.peak())
    step = statistics.median(theirs[0] for theirs, _ in pairs)
    yield "\n| without faults | plain HSDP | `DataParallel` | ratio |\n|---|---|---|---|"
    for column, title in enumerate(("a step (s)", "processor time of all ranks in a step (s)")):
        medians = " | ".join(f"{statistics.median(pair[side][column] for pair in pairs):.3f}" for side in (0, 1))
        yield f"| {title} | {medians} | {spread([own[column] / theirs[column] for theirs, own in pairs])} |"
    for title, theirs, own in zip(("a rank's peak memory (MiB)", "of that, after its imports"), *peaks, strict=True):
        yield f"| {title} | {theirs:.0f} | {own:.0f} | {own / theirs:.2f} |"
    yield f"\n| {kills} kills, {gap:g} s apart | to the next update (s) | goodput |\n|---|---|---|"
    systems = {"`DataParallel`, with the standby": ("with_coxless", sys.executable)}
    systems |= {"torchft, tuned, with a fork server": ("with_torchft", torchft)} if torchft else {}
    for title, (system, python) in systems.items():
        with started(system, work, python) as job:
            pauses, rate = stress(job, kills, gap)
            yield f"| {title} | {spread(pauses)} | {rate * step / work.batch:.0%} |"
    yield f"\nThe load average was {os.getloadavg()[0]:.1f} at the end, this run's included."


@click.command(help=__doc__)
@click.option("--torchft", help="The Python of torchft's environment.")
@click.option("--replicas", default=3, show_default=True)
@click.option("--width", default=512, show_default=True, help="Of each of the nine layers.")
@click.option("--rows", default=64, show_default=True, help="Of each rank.")
@click.option("--blocks", default=8, show_default=True, help="Pairs of five steps.")
@click.option("--kills", default=9, show_default=True)
@click.option("--gap", default=6.0, show_default=True, help="Seconds between two kills.")
@click.option("--out", default="out/bench", type=click.Path(path_type=Path), show_default=True)
def main(
    torchft: str | None, replicas: int, width: int, rows: int, blocks: int, kills: int, gap: float, out: Path
) -> None:
    print_and_save(measured(Work(replicas, 2, width, 9, rows), blocks, kills, gap, torchft), out / "sharded.md")


if __name__ == "__main__":
    main()

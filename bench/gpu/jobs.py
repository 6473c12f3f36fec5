"""Starts the ranks of a job, and gives them orders. Each order has a deadline."""

import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TextIO

import click

from bench.gpu.orders import Place
from coxless.launcher.torch_environment import MALLOC
from coxless.stores.server import spawn_server

SHORT, LONG = 40.0, 150.0
"""The deadlines (s) for some steps, and for a start, a compilation or a checkpoint."""


@dataclass
class Run:
    """What all jobs of one command share."""

    device: str
    gpus: int
    tiny: bool
    torchft: str
    """Its Python."""
    logs: Path
    failures: list[str] = field(default_factory=list)
    hung: set[tuple[str, int]] = field(default_factory=set)
    """The systems, with their number of ranks, that have missed a deadline. They get no more of the GPU's time."""


class Job:
    """The ranks of one system. Once one has failed, all are ended, and each answer is None."""

    def __init__(self, run: Run, place: Place) -> None:
        self.run, self.place = run, place
        self.name = f"{place.model}-{place.system}-{place.size}"
        self.ranks: list[tuple[subprocess.Popen[str], TextIO, Path]] = []
        self.has_failed = (place.system, place.size) in run.hung
        for rank in range(0 if self.has_failed else place.size):
            self.ranks.append(self._start(place._replace(rank=rank)))

    def restart(self, rank: int) -> None:
        """Replace a rank that has died. Its first answer says that it has its model."""
        if not self.has_failed:
            process, pipe, _ = self.ranks[rank]
            with suppress(BrokenPipeError), process, pipe:
                pass
            self.ranks[rank] = self._start(self.place._replace(rank=rank))

    def _start(self, place: Place) -> tuple[subprocess.Popen[str], TextIO, Path]:
        environment = MALLOC | {"OMP_NUM_THREADS": "1", "TORCHINDUCTOR_COMPILE_THREADS": "4"} | os.environ
        environment |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo", "TORCHFT_USE_OTEL": "false"}
        environment |= {"HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1", "PYTHONDONTWRITEBYTECODE": ""}
        if place.size > self.run.gpus:  # NCCL refuses two ranks on one GPU, unless they seem to be on different hosts
            environment |= {"NCCL_HOSTID": f"rank{place.rank}", "NCCL_IB_DISABLE": "1"}
        python = self.run.torchft if place.system == "torchft" else sys.executable
        log = self.run.logs / f"{Path(place.folder).name}-rank{place.rank}.txt"
        mine, theirs = os.pipe()
        with log.open("a") as output:
            process = subprocess.Popen(
                [python, "-m", "bench.gpu.rank", json.dumps(place), str(theirs)],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                text=True,
                env=environment,
                pass_fds=[theirs],
            )
        os.close(theirs)
        return process, os.fdopen(mine), log

    def send(self, *order: object) -> None:
        if (self.place.system, self.place.size) in self.run.hung:
            self.has_failed = True
            self.end()
        for process, _, _ in self.ranks:
            with suppress(BrokenPipeError):  # `answers` reports it
                print(json.dumps(order), file=process.stdin, flush=True)

    def answers(self, deadline: float, dead: int | None = None) -> list[Any] | None:
        """The answer of each rank but `dead`. The deadline is a time of `time.monotonic`."""
        waiting = {pipe: (rank, log) for rank, (_, pipe, log) in enumerate(self.ranks) if rank != dead}
        answers = {}
        while waiting and not self.has_failed:
            ready, _, _ = select.select(list(waiting), [], [], max(0.0, deadline - time.monotonic()))
            rank, log = waiting.pop(pipe := (ready or list(waiting))[0])
            if not ready:
                self.run.hung.add((self.place.system, self.place.size))
                for process, _, _ in self.ranks:
                    process.send_signal(signal.SIGUSR1)  # for its stacks
                time.sleep(0.3)
                self._fail(f"rank {rank} has missed its deadline", log)
            elif line := pipe.readline():
                answers[rank] = json.loads(line)
            else:
                time.sleep(0.3)  # for its traceback
                self._fail(f"rank {rank} has ended", log)
        return None if self.has_failed else [answers[rank] for rank in sorted(answers)]

    def ask(self, *order: object, seconds: float = SHORT, dead: int | None = None) -> list[Any] | None:
        self.send(*order)
        return self.answers(time.monotonic() + seconds, dead)

    def _fail(self, reason: str, log: Path) -> None:
        self.has_failed = True
        self.run.failures.append(self.name)
        click.echo(f"{self.name}: {reason}. The end of {log}:\n{log.read_text(errors='replace')[-1200:]}", err=True)
        self.end()

    def end(self) -> None:
        ranks, self.ranks = self.ranks, []
        for process, _, _ in ranks:
            process.kill()
        for process, pipe, _ in ranks:
            with suppress(BrokenPipeError), process, pipe:
                pass


@contextmanager
def started(run: Run, places: Sequence[tuple[str, str, int]], **options: Any) -> Iterator[list[Job]]:
    """Start a job for each system, model and number of ranks, all at once, and wait until they have their models.

    `options` are further fields of each `Place`.
    """
    with ExitStack() as stack:
        jobs, stores = [], [stack.enter_context(spawn_server("127.0.0.1", 0)) for _ in places]
        for (system, model, size), store in zip(places, stores, strict=True):
            store.start()
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix=f"{model}-{system}-{size}-"))
            place = Place(system, model, 0, size, run.device, run.tiny, folder, store.address)._replace(**options)
            jobs.append(Job(run, place))
            stack.callback(jobs[-1].end)
        deadline = time.monotonic() + LONG
        for job in jobs:
            job.answers(deadline)
        yield jobs


def ask_all(jobs: Iterable[Job], *order: object, seconds: float = SHORT) -> list[list[Any] | None]:
    """Give an order to several jobs at once, so not one that is timed."""
    jobs, deadline = list(jobs), time.monotonic() + seconds
    for job in jobs:
        job.send(*order)
    return [job.answers(deadline) for job in jobs]

"""Runs many seeds on all cores, and makes a failing one small."""

import multiprocessing
import random
import signal
import time
from collections import deque
from collections.abc import Generator, Iterable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

from coxless_model.testing.shrink import smallest
from coxless_traces.simulation.coverage import Line, Point
from coxless_traces.simulation.faults import Fault, mutated, plan
from coxless_traces.simulation.run import Outcome, run
from coxless_traces.simulation.world import Setup
from coxless_traces.validate.verdict import validate

AHEAD = 8
"""So many runs are begun before the result of the first is needed, at least."""
TO_SHRINK = 60.0
"""Seconds for which a smaller schedule is searched."""


@dataclass(frozen=True)
class Task:
    """What to run with one seed."""

    seed: int
    setup: Setup
    seconds: float
    """How long faults happen, on the simulated clock."""
    faults: tuple[Fault, ...] | None = None
    """What goes wrong; None: as the seed decides."""
    validated: bool = False
    """Whether the model judges the recording. It takes many times as long as the run."""
    lines: bool = False
    """Whether the lines of the library count as covered, too. The run is the same, and slower."""

    @property
    def schedule(self) -> tuple[Fault, ...]:
        return plan(self.seed, self.setup, self.seconds) if self.faults is None else self.faults

    def run(self, folder: Path | None = None) -> Outcome:
        """Run it. The recording stays if there is a folder for it."""
        if folder is None:
            with TemporaryDirectory(prefix="coxless-simulate-") as temporary:
                return self._run(Path(temporary), recorded=self.validated)
        folder.mkdir(parents=True, exist_ok=True)
        return self._run(folder, recorded=True)

    def _run(self, folder: Path, *, recorded: bool) -> Outcome:
        outcome = run(self.seed, folder, self.setup, self.seconds, self.schedule, recorded=recorded, lines=self.lines)
        if self.validated and not outcome.wrong and not outcome.void:
            verdict = validate(folder)
            if not verdict.holds:
                outcome.wrong.append(
                    f"coxless validate: {verdict.word}: {verdict.why or verdict.broken or verdict.flaws}"
                )
        return outcome


class Guide:
    """Puts variants of the runs that have covered something new in the place of two in three seeds."""

    def __init__(self) -> None:
        self.covered: set[Point | Line] = set()
        self._promising: list[tuple[Task, list[float]]] = []

    def learn(self, task: Task, outcome: Outcome) -> None:
        """Note what a run has covered."""
        if times := [at for point, at in outcome.covered.items() if point not in self.covered]:
            self._promising = [*self._promising[-15:], (task, times)]
        self.covered.update(outcome.covered)

    def count(self, kind: type[Point | Line]) -> int:
        """How many of these are covered."""
        return sum(isinstance(each, kind) for each in self.covered)

    def instead_of(self, task: Task) -> Task:
        """What to run next."""
        if task.seed % 3 == 0 or not self._promising:
            return task
        chance = random.Random(task.seed)
        ((parent, times),) = chance.choices(self._promising, [len(times) for _, times in self._promising])
        return replace(parent, faults=mutated(parent.schedule, times, task.setup, chance))


def sweep(tasks: Iterable[Task], *, workers: int) -> Generator[tuple[Task, Outcome]]:
    """Run all of them, and give the results in their order. Whoever stops early ends what still runs."""
    context = multiprocessing.get_context("spawn")
    executor = ProcessPoolExecutor(
        workers, context, initializer=signal.signal, initargs=(signal.SIGINT, signal.SIG_IGN)
    )
    running: deque[tuple[Task, Future[Outcome]]] = deque()
    submitted = ((task, executor.submit(task.run)) for task in tasks)
    try:
        running.extend(islice(submitted, max(AHEAD, 2 * workers)))
        while running:
            task, future = running.popleft()
            yield task, future.result()
            running.extend(islice(submitted, 1))
    finally:
        workers_left = list(multiprocessing.active_children())
        executor.shutdown(wait=False, cancel_futures=True)
        for process in workers_left:
            process.terminate()


def shrink(task: Task, seconds: float = TO_SHRINK) -> Task:
    """Find a smaller task that still fails: fewer faults, a shorter time, fewer ranks.

    Each fault that is removed changes what the seed decides afterwards. So a failure may need its whole schedule, and
    the task comes back as it was.
    """
    deadline = time.monotonic() + seconds
    faults = task.schedule

    def fails(part: Sequence[Fault]) -> bool:
        return bool(replace(task, faults=tuple(part)).run().wrong)

    if not faults or fails(()):
        return replace(task, faults=())
    small = smallest(faults, fails, lambda: time.monotonic() > deadline)
    best = replace(task, faults=small)
    sooner = replace(best, seconds=max(fault.at + fault.lasts for fault in small) + 1.0)
    best = sooner if sooner.seconds < best.seconds and sooner.run().wrong else best
    struck = sorted({fault.rank for fault in small} | {-1})
    renamed = tuple(fault._replace(rank=struck.index(fault.rank) - 1) for fault in small)
    for ranks in range(max(2, len(struck) - 1), 0 if task.setup.hosts else task.setup.ranks):
        fewer = replace(best, setup=task.setup._replace(ranks=ranks), faults=renamed)
        if time.monotonic() < deadline and fewer.run().wrong:
            return fewer
    return best

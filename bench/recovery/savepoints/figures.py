"""The measurements. Each ratio is of two times that were taken within seconds of each other."""

import contextlib
import math
import statistics
import time
from collections.abc import Sequence
from typing import NamedTuple

from bench.recovery.savepoints.job import Job, Start
from bench.recovery.savepoints.workloads import Workload

BLOCK = 0.25
"""Seconds for which one job trains before the other has its turn, about."""
EVERY = 3
"""Steps between two savepoints, where their pauses are measured."""
WARM = 5.5
"""Seconds after which the launcher restarts a rank without a backoff."""


class Turns(NamedTuple):
    """The seconds of a step in each block of the two jobs, and what the savepoints have taken of all blocks."""

    plain: list[float]
    tracked: list[float]
    savepoints: int
    share: float
    launchers: float
    """The share of one core that the tracked job's launchers have taken."""


class Costs(NamedTuple):
    """Of one job, in seconds."""

    preparation: float
    """The pause after step 2, for checksums and slots."""
    pauses: list[float]
    copies: list[float]
    """One beside each pause."""
    memory: int
    """The bytes of the slots."""
    restarts: list[Start]
    """Counted from each kill."""
    lost_standby: bool = False


def ratio_of_totals(times: Sequence[float], bases: Sequence[float]) -> tuple[float, float]:
    """The ratio, and half the width of its 95 % interval. A median would leave out the few blocks with a savepoint."""
    ratio = sum(times) / sum(bases)
    residuals = [each - ratio * base for each, base in zip(times, bases, strict=True)]
    return ratio, 1.96 * statistics.stdev(residuals) / math.sqrt(len(bases)) / statistics.mean(bases)


def turns(workload: Workload, seconds: float, *, tracked: bool, machines: int = 1) -> Turns:
    """Let the unmodified and the tracked script train in turns, from after the first savepoint.

    The automatic interval runs on the clock, also while the other job has its turn. So savepoints take up to twice the
    share that they take of a job alone. Against several machines, the unmodified script's launcher stays stopped.
    """
    with contextlib.ExitStack() as stack:
        jobs = [
            Job(stack, workload, tracked=False, trims=False),
            Job(stack, workload, "--max-restarts", "0", tracked=tracked, trims=False, machines=machines),
        ]
        for job in jobs:
            job.await_start()
            job.steps(4)
        while tracked and not jobs[1].events("savepoint_committed"):
            await_slots(jobs[1])
            jobs[1].steps(1)
        steps = max(1, round(BLOCK / min(jobs[0].steps(1).total for _ in range(3))))
        for job in jobs:
            job.hold_launchers(held=True)
        earlier, until = len(jobs[1].events("savepoint_committed")), time.monotonic() + seconds
        times: tuple[list[float], list[float]] = [], []
        spent = jobs[1].processor_time()
        while time.monotonic() < until:
            for number in (0, 1, 1, 0):
                jobs[number].hold_launchers(held=number == 0 and machines > 1)
                times[number].append(jobs[number].steps(steps).total / steps)
                jobs[number].hold_launchers(held=True)
        spent, trained = jobs[1].processor_time() - spent, steps * sum(times[1])
        jobs[1].hold_launchers(held=False)
        time.sleep(0.5)  # for the commit of a savepoint in the last block
        pauses = [each["seconds"] for each in jobs[1].events("savepoint_committed")[earlier:]]
        return Turns(*times, len(pauses), sum(pauses) / trained, spent / trained)


def costs(workload: Workload, savepoints: int, kills: int) -> Costs:
    """Take savepoints, each beside a plain copy, and then kill ranks."""
    with contextlib.ExitStack() as stack:
        job = Job(stack, workload, "--savepoint-every", str(EVERY), "--restarts", str(kills))
        start = job.await_start()
        if kills:  # a job without restarts has no standby
            job.wait(lambda: job.events("standby_ready"))  # its imports would take a core
        job.copy()  # makes and touches the buffers
        preparation = job.steps(EVERY - 1).pause
        await_slots(job)
        pauses, copies = [], []
        for _ in range(savepoints):
            pauses.append(job.steps(1).pause)
            job.steps(EVERY - 1)
            copies.append(job.copy())
        job.wait(lambda: len(job.events("savepoint_committed") + job.events("savepoint_failed")) >= savepoints)
        if job.events("savepoint_failed"):
            raise job.failure(f"has missed a savepoint ({job.events('savepoint_failed')[0]['reason']})")
        memory, restarts = job.slot_memory(), []
        for _ in range(kills):
            time.sleep(max(start.first_line + WARM - time.monotonic(), 0))
            killed, start = job.kill(), job.await_start()
            if not killed <= start.first_line <= start.track <= start.step:
                raise job.failure(f"reports times that do not follow its kill at {killed}: {start}")
            restarts.append(Start(*(each - killed for each in start)))
            job.steps(1)
            await_slots(job)
        return Costs(preparation, pauses, copies, memory, restarts, bool(job.events("standby_lost")))


def await_slots(job: Job) -> None:
    """Wait while the slots' pages are being touched, as the first savepoint at the automatic interval does."""
    before = -1
    while before != (before := job.slot_memory()):
        time.sleep(0.5)

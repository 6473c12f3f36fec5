"""The peak of the slots' memory on any machine of a real job, in each phase of several losses."""

import contextlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from bench.recovery.savepoints.figures import EVERY, await_slots
from bench.recovery.savepoints.job import Job
from bench.recovery.savepoints.workloads import Workload

MACHINES = 3
SAVEPOINTS = 3
"""Enough to fill both slots and both mirrors, and to use one again."""
KILLS = 3
SAMPLE = 0.01
"""Seconds between two looks."""


def peaks(workload: Workload) -> list[int]:
    """In bytes: without a fault, from a loss into the wait, and from the replacement through some savepoints."""
    with contextlib.ExitStack() as stack:
        job = Job(stack, workload, "--savepoint-every", str(EVERY), machines=MACHINES)

        def train() -> None:
            job.await_start()
            wanted = len(job.events("savepoint_committed")) + SAVEPOINTS
            for _ in range(SAVEPOINTS):
                job.steps(EVERY)
            job.wait(lambda: len(job.events("savepoint_committed")) >= wanted or job.events("savepoint_failed"))
            if failed := job.events("savepoint_failed"):
                raise job.failure(f"has missed a savepoint ({failed[0]['reason']})")
            await_slots(job)

        def lose() -> None:
            earlier = len(job.events("job_waiting"))
            job.lose(1)
            job.wait(lambda: job.events("job_waiting")[earlier:])
            await_slots(job)

        def replace() -> None:
            job.launch(1)
            train()

        calm, *later = (_peak(job, phase) for phase in (train, *(lose, replace) * KILLS))
        positions = [number * SAVEPOINTS * EVERY for number in range(1 + KILLS)]
        if [each["position"] for each in job.events("job_starting")] != positions:
            raise job.failure("has not resumed its last savepoint")
        return [calm, max(later[::2]), max(later[1::2])]


def _peak(job: Job, phase: Callable[[], None]) -> int:
    over = Event()

    def watch() -> int:
        most = 0
        while not over.wait(SAMPLE):
            most = max(most, job.slot_memory())
        return most

    with ThreadPoolExecutor(1) as pool:
        peak = pool.submit(watch)
        try:
            phase()
        finally:
            over.set()
        return peak.result()

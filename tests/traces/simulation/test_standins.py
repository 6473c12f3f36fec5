"""A simulation leaves the real threads of its process alone."""

import time
from concurrent.futures import ThreadPoolExecutor

from coxless.stores import watchdog
from coxless_traces.simulation.machine.scheduler import Scheduler
from coxless_traces.simulation.machine.standins import simulated


def test_a_real_watchdog_keeps_the_real_clock_while_a_simulation_runs():
    def tick():
        watchdog.time.sleep(0)
        return watchdog.time.monotonic()

    scheduler, before = Scheduler(seed=0), time.monotonic()
    with ThreadPoolExecutor() as pool, simulated(scheduler, ()):
        assert watchdog.time.monotonic_ns() == round(scheduler.now * 1e9)
        assert before <= pool.submit(tick).result() <= time.monotonic()

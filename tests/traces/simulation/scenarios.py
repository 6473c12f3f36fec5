"""Named schedules for whole launchers."""

from itertools import count

from coxless_traces.simulation.faults import Fault
from coxless_traces.simulation.loops.launchers.site import Line
from coxless_traces.simulation.loops.launchers.strikes import FOR_GOOD
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup


def job(machines, *faults, **line):
    seed = next(seed for seed in count() if Line.of(seed) == Line(**line))
    return Task(seed, Setup(machines, loop="launchers"), faults[-1][0] + 1.0, tuple(Fault(*each) for each in faults))


NEXT_JOB = job(2, (12, "next job", 1, 20), checkpoints=False)
SICK_HOST = job(2, (12, "cut host", 0, 30), (37, "lose host", 0, 1))
SLOW_DNS = job(3, (12, "slow dns", 0, FOR_GOOD), (12, "lose host", 0, FOR_GOOD), elastic=True)
HOST_RETURNS = job(3, (14, "stale dns", 1, 35), (14, "lose host", 0, 28), checkpoints=False, spare=True)
STALE_NAME = job(2, (12, "stale dns", 0, 8), (12, "lose host", 0, 1), checkpoints=False, static=True)

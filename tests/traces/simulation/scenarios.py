"""Named schedules for whole launchers."""

from itertools import count

from coxless_traces.savepoints.simulation.site import Line
from coxless_traces.savepoints.simulation.strikes import FOR_GOOD
from coxless_traces.simulation.faults import Fault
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
TRAINED_ALONE = job(2, (12, "cut host", 0, 30), (37, "lose host", 0, 1), elastic=True)
TRAINS_BEHIND_A_CUT = job(2, (14, "cut host", 0, 45), elastic=True, spare=True)
STAYS_SICK = job(2, (14, "cut host", 0, FOR_GOOD), spare=True)
NAME_GIVEN_AWAY = job(3, (12, "requeue", 0, 1))
LOST_MIRROR = job(3, (12, "lose host", 1, 1), (12, "lose host", 2, 1))
SECOND_JOB = job(2, (10, "second job", 0, 8))
DRAINED_HOST = job(2, (10, "notice", 0, 5), checkpoints=False)
HALVES = job(2, (10, "split", 0, 35), (32, "lose store", 0, 1), checkpoints=False, elastic=True)
FROZEN_HOST = job(2, (10, "freeze host", 0, 30), elastic=True)
STALE_FOLDER = job(2, (12, "stale listing", 1, 40), (12, "split", 0, 40), elastic=True)
EARLY_STORE_LOSS = job(2, (1, "lose store", 0, 1))
FAILING_JOB = job(4, (9, "lose host", 1, 1), (9, "lose host", 2, 1), checkpoints=False, static=True)
LEFT_OUT_FOUNDER = job(2, (10, "lose folder", 0, 20), (10, "split", 0, 25), (33, "requeue", 0, 1))
STORE_LOSS_AT_A_CLAIM = job(2, (8, "lose host", 1, 1), (10, "lose store", 0, 1), static=True)
LARGE = job(64, (14, "lose host", 0, 3))
DRAIN_DURING_A_LOSS = job(3, (20, "kill supervisor", 0, 1), (21, "notice", 2, 7))
SLOW_SEARCH = job(3, (12, "lose host", 1, 20), (12.1, "requeue", 0, 1), static=True)
NAME_LOST_AT_A_START = job(2, (8, "lose host", 1, 2), (18, "lose dns", 0, 25), checkpoints=False, elastic=True)

"""A last checkpoint that fails is rescued first, and then tried again until the timeout or a stop's deadline."""

import itertools
import re

import pytest

from coxless.savepoints.launcher.lifecycle import checkpoints
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Order, Target
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.records import Ending, Outcome
from tests.impl.savepoints.launcher.lifecycle.world import STALLS, Job
from tests.impl.savepoints.launcher.states import PARTS, SAVED, after, begins_after, later, training

TIMEOUT = 120.0
"""The `--advance-timeout` of a `Job`."""


def in_an_outage(machines, full=(Target.CHECKPOINT,), **options):
    """A job whose training has finished at step 3, in its first pause."""
    job = Job(machines, **{"every": 100, "steps": 3, "upload": 1.0, "tick": 0.5, "full": full} | options)
    return job.until(lambda: all(each.state.ring.phase is Phase.RETRYING for each in job))


def recovered(job, seconds):
    job.run(seconds).full = ()
    return job.to_the_end()


def ending_of(job):
    return job.checkpoints, job.rescued, {each.result.outcome for each in job if each.alive}


def tries(host):
    """When it has begun to write parts to the checkpoint folder."""
    begun = ((at, each.order) for at, each in host.log if isinstance(each, do.BeginWrite))
    return sorted({at for at, order in begun if order.target is Target.CHECKPOINT and order.parts})


@pytest.mark.parametrize("machines", [1, 3])
def test_the_state_is_rescued_during_an_outage_and_the_job_ends_as_without_it(machines):
    job = in_an_outage(machines)
    assert job.rescued == [3] and [each.retries for each in job[0].effects(do.TellRescue)] == [True]
    assert ending_of(recovered(job, seconds=20)) == ([3], [], {Outcome.FINISHED})
    assert all("works again, and has step 3" in each.warnings and each.state.end.together for each in job)


def test_the_pauses_double_as_the_log_says_and_end_with_the_timeout():
    job = in_an_outage(1)
    began, host = job.now, job.to_the_end()[0]
    pauses = [second - first for first, second in itertools.pairwise(tries(host))]
    assert pauses[2:7] == [2, 4, 8, 16, 30] and job.now - began == pytest.approx(TIMEOUT, abs=1)
    assert re.findall(r"again in (\S+) s", host.warnings)[:6] == ["1", "2", "4", "8", "16", "30"]
    assert ending_of(job) == ([], [3], {Outcome.FAILED}) and "works again" not in host.warnings


def test_a_slow_failure_is_not_repeated_before_the_rescue():
    order = Order(Target.CHECKPOINT, SAVED, (PARTS[3],))
    state = after(checkpoints.begin, training(checkpoints=True).with_checkpoints(order=order), order)

    def is_given_up(state):
        return after(checkpoints.ended, state, on.WriteEnded(1, "503")).checkpoints.order is None

    assert begins_after(5, state.with_end(result=Ending(Outcome.FINISHED)), is_given_up)
    assert not is_given_up(later(state, 500)), "a hand-over has no rescue, and no further try"


def test_a_try_that_moves_may_outlast_the_timeout():
    job = in_an_outage(2, upload=TIMEOUT + 10, tick=2.0)
    assert ending_of(recovered(job, seconds=2)) == ([3], [], {Outcome.FINISHED})


def test_a_folder_that_hangs_is_tried_again():
    job = in_an_outage(1, full=(), upload=STALLS, tick=2.0)
    job.write[Target.CHECKPOINT] = 1.0
    assert job.rescued == [3] and ending_of(job.to_the_end()) == ([3], [], {Outcome.FINISHED})


@pytest.mark.parametrize("machines", [1, 2])
def test_a_state_that_no_rescue_folder_takes_is_not_lost_if_the_folder_comes_back(machines):
    job = recovered(in_an_outage(machines, full=tuple(Target)), seconds=5)
    assert ending_of(job) == ([3], [], {Outcome.FINISHED}) and not any("is lost" in each.warnings for each in job)


@pytest.mark.parametrize("victim", [0, 1])
def test_the_tries_go_on_without_a_machine_that_is_lost(victim):
    job = in_an_outage(2)
    job[victim].alive = False
    assert job.run(5).folders[Target.RESCUE, job[1 - victim].name], "the survivor has the rescue"
    assert (recovered(job, seconds=0).checkpoints, job[1 - victim].result.outcome) == ([3], Outcome.FINISHED)


def test_launchers_that_lose_the_store_try_by_themselves_and_wait_for_each_others_parts():
    job = in_an_outage(3)
    job._decide, job[1].fails = lambda: False, lambda order: job.now < 40 and order.target is Target.CHECKPOINT
    job[2].fails = job[1].fails
    for each in job:
        each.dispatch(on.CrewLost("the store is gone"))
    assert ending_of(recovered(job, seconds=5)) == ([3], [], {Outcome.FINISHED})


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_launcher_that_is_cut_off_from_a_running_job_does_not_try_again(is_replaced):
    job = Job(2, every=2, upload=1.0, full=[Target.CHECKPOINT]).to_step(3)
    job[0].alive, job._decide = False, lambda: False
    job[1].dispatch(on.CrewLost("no quorum", superseded=is_replaced, obsolete=is_replaced))
    assert job.to_the_end(within=5).rescued == [2]


def test_a_launcher_that_is_replaced_during_the_tries_writes_no_more():
    job = in_an_outage(2)
    job[0].alive, job._decide, before = False, lambda: False, tries(job[1])
    job[1].dispatch(on.CrewLost("replaced", superseded=True, obsolete=True))
    assert tries(job.to_the_end(within=5)[1]) == before


def test_a_folder_that_another_job_has_taken_is_not_tried_again():
    job = in_an_outage(2, full=(), upload=STALLS, tick=2.0)
    job.until(lambda: not job[1].state.checkpoints.writes[-1].cancelled)
    job[1].dispatch(on.WriteEnded(job[1].state.checkpoints.begun, "another job has taken over", is_fatal=True))
    job.write[Target.CHECKPOINT] = 1.0
    assert ending_of(job.to_the_end(within=10)) == ([], [3], {Outcome.FAILED})


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("machines", [1, 2])
def test_a_stop_ends_the_tries_within_its_grace(machines, hangs):
    job = in_an_outage(machines).run(16)
    job.write[Target.CHECKPOINT] = STALLS if hangs else 1.0
    for each in job:
        each.stop()
        job.run(0.5)
    assert job.to_the_end(within=job.config.grace - 1).rescued == [3]
    assert "(--grace)" in job[0].warnings or hangs


def test_an_outage_that_ends_within_the_grace_costs_a_stopped_job_nothing():
    job = Job(2, every=100, upload=1.0, grace=30.0, full=[Target.CHECKPOINT], tick=0.5).to_step(2)
    for each in job:
        each.stop()
    assert ending_of(recovered(job, seconds=15)) == ([3], [], {Outcome.STOPPED})


@pytest.mark.parametrize("stopped", [0, 1])
def test_one_machine_that_is_stopped_leaves_in_time_and_the_other_tries_on(stopped):
    job = in_an_outage(2).run(16)
    job[stopped].stop()
    job.until(lambda: job[stopped].result, within=job.config.grace - 0.5)[stopped].alive = False
    assert (recovered(job, seconds=5).checkpoints, job[1 - stopped].result.outcome) == ([3], Outcome.FINISHED)

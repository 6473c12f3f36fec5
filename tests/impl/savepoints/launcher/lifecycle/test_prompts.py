"""A job that waits for its user does not hang."""

import pytest

from coxless.savepoints.launcher.lifecycle import effects as do
from tests.impl.savepoints.launcher.lifecycle.test_faults import restarted
from tests.impl.savepoints.launcher.lifecycle.world import BUG, TIMED_OUT, Job


def at_prompt(job):
    rank = job.to_step(4)[-1].ranks[-1]
    rank.hangs = True
    rank.become(at_prompt=True)
    return job, rank


@pytest.mark.parametrize("machines", [1, 2])
def test_the_stall_timeout_of_all_machines_runs_only_after_the_prompt(machines):
    job, rank = at_prompt(Job(machines, ranks=2, stall_timeout=5))
    assert not any(each.effects(do.Kill) for each in job.run(30))
    rank.become(at_prompt=False)
    assert "has made no step" in restarted(job, 20)[0].causes[0].reason


@pytest.mark.parametrize("machines", [1, 2])
def test_a_timeout_of_a_waiting_rank_restarts_the_job_after_the_prompt_and_for_free(machines):
    job, rank = at_prompt(Job(machines, ranks=2, restarts=0))
    job.run(2)[0].ranks[0].raised = TIMED_OUT
    assert not any(each.effects(do.Kill) for each in job.run(30))
    rank.become(at_prompt=False)
    assert restarted(job)[0].result is None and "was paused" in job[0].causes[0].reason


def test_a_rank_that_dies_during_a_prompt_is_restarted_as_ever():
    job, _ = at_prompt(Job(ranks=2))
    job[0].ranks[0].kill()
    assert restarted(job, 5)[0].restarts == [1, 0]


def test_a_rank_that_has_raised_an_error_may_stay_in_its_debugger():
    job, rank = at_prompt(Job())
    rank.raised = BUG
    assert not job.run(30)[0].effects(do.Kill)
    rank.become(at_prompt=False)
    assert restarted(job)[0].restarts == [1]


def test_to_quit_the_debugger_ends_the_job_with_its_state_saved():
    job = Job(every=3).to_step(4)
    job[0].ranks[0].raised = BUG._replace(kind="BdbQuit")
    assert (len(job.to_the_end()[0].starts), job.rescued) == (1, [3])


def test_a_stop_waits_for_no_savepoint_of_a_rank_at_a_prompt():
    job, _ = at_prompt(Job(every=3, grace=100))
    job[0].stop()
    assert job.to_the_end(10).rescued == [3]

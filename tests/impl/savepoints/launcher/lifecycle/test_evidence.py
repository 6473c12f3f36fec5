"""A launcher deletes a copy, or exits with 0, only for a confirmed checkpoint. A joiner has to reach the folder."""

import itertools

import pytest

from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Target
from coxless.savepoints.records import Outcome
from tests.impl.savepoints.launcher.lifecycle.world import Job

REPLACED = on.CrewLost("replaced", superseded=True, obsolete=True)


def to_the_folder(order):
    return order.target is Target.CHECKPOINT


def outcomes(job):
    return {each.result.outcome for each in job if each.alive}


@pytest.mark.parametrize("how", ["drops", "fails"])
@pytest.mark.parametrize(("machines", "victim"), [(1, 0), (3, 0), (3, 2)])
def test_if_the_folder_lacks_a_part_of_the_last_step_it_is_rescued_and_no_machine_exits_with_0(machines, victim, how):
    job = Job(machines, every=100, steps=3, upload=1.0)
    setattr(job[victim], how, to_the_folder)
    assert (job.to_the_end().checkpoints, job.rescued, outcomes(job)) == ([], [3], {Outcome.FAILED})
    assert all("has not confirmed step 3" in each.result.reason for each in job)
    assert any(each.failure for each in job[0].effects(do.TellWrite))


@pytest.mark.parametrize("machines", [1, 2])
def test_a_last_write_that_fails_twice_ends_as_without_the_fault(machines):
    job, attempts = Job(machines, every=100, steps=3, upload=1.0), itertools.count()
    job[-1].fails = lambda _: next(attempts) < 2
    assert (job.to_the_end().checkpoints, job.rescued, outcomes(job)) == ([3], [], {Outcome.FINISHED})


def test_a_job_that_loses_its_final_step_with_a_machine_does_not_exit_with_0_for_an_older_one():
    job = Job(2, every=4, steps=6, upload=5.0).to_step(5)
    job.mirror = 100.0
    job.until(lambda: job[1].state.end.result)[1].alive = False
    assert (job.to_the_end().checkpoints, outcomes(job)) == ([4], {Outcome.FAILED})


def test_a_launcher_that_loses_the_store_at_the_end_does_not_count_on_the_parts_of_the_others():
    job = Job(3, every=100, steps=3, upload=2.0)
    job.until(lambda: job[0].state.end.result)[1].alive = job[2].alive = False
    job[0].dispatch(on.CrewLost("the store is gone"))
    assert (job.to_the_end().checkpoints, outcomes(job)) == ([], {Outcome.FAILED})


@pytest.mark.parametrize("has_saved", [True, False])
@pytest.mark.parametrize("upload", [None, 5.0])
def test_a_launcher_that_is_told_it_was_replaced_keeps_a_state_that_no_checkpoint_has(has_saved, upload):
    job = Job(2, every=10, upload=upload).to_step(23)
    job[0].alive, job._decide = False, lambda: False
    if has_saved:
        job[1].dispatch(on.QuorumLost())
    job.run(2)[1].dispatch(REPLACED)
    assert (job.to_the_end().rescued, job.checkpoints) == ([20], [10] if upload else [])


@pytest.mark.parametrize("has_saved", [True, False])
def test_it_leaves_no_copy_if_the_folder_shows_that_the_job_has_gone_on(has_saved):
    job = Job(2, every=10, upload=5.0, least=1).to_step(23)
    if has_saved:
        job[1].dispatch(on.QuorumLost())
    job.run(2)[1].alive = False
    assert job.until(lambda: job.checkpoints[-1] >= 20).rescued == [20] * has_saved
    job[1].alive = True
    job[1].dispatch(REPLACED)
    assert job.until(lambda: job[1].result).rescued == []


def test_a_job_that_finishes_without_a_folder_needs_no_copy():
    job = Job(2, every=10, steps=25).to_step(13)
    job[1].dispatch(on.QuorumLost())
    assert job.to_step(23).rescued == [10], "a later commit in memory is no evidence"
    assert (job.to_the_end().rescued, outcomes(job)) == ([], {Outcome.FINISHED})


def test_a_hand_over_to_the_memory_of_other_machines_deletes_no_backup():
    job = Job(2, every=100, mirror=8.0, backs_up=True).to_step(2)
    job[1].stop()
    assert job.until(lambda: job[1].result)[1].state.end.vacates
    assert [each.step for each in job.folders[Target.RESCUE, job[1].name]] == [3]


def test_the_rest_of_a_savepoint_is_rescued_since_machines_that_are_cut_off_may_have_the_other_parts():
    job = Job(4, every=2, least=1).to_step(3)
    for each in job[:2]:
        each.dispatch(on.QuorumLost())
    job.step_time = 100.0
    job.run(2)[0].alive = job[1].alive = False
    assert job.rescued == [] and job.to_the_end().rescued == [2]


NO_ACCESS = [on.TaskFailed("not the same folder", on.Trouble.FATAL), on.TaskFailed("Read-only file system"), None]


@pytest.mark.parametrize("answer", NO_ACCESS)
@pytest.mark.parametrize(("place", "every"), [(1, 2), (0, 100)])
def test_a_replacement_that_cannot_write_to_the_folder_is_refused_and_the_next_one_trains(answer, place, every):
    job = Job(2, every=every, steps=8, upload=1.0, tick=0.5).to_step(3)
    job[place].alive, unfit = False, job.add(place)
    unfit.folder_check = answer
    job.until(lambda: unfit.result, within=40)
    assert f"cannot write to the checkpoint folder: {answer.reason if answer else 'it has not'}" in unfit.result.reason
    assert not unfit.starts and not unfit.effects(do.OpenFolder)
    unfit.alive, _ = False, job.add(place)
    assert (job.to_the_end().checkpoints[-1], outcomes(job)) == (8, {Outcome.FINISHED})


def test_during_an_outage_of_the_folder_a_replacement_is_admitted():
    job = Job(2, every=2, upload=1.0).to_step(3)
    job.full, job[1].alive, new = [Target.CHECKPOINT], False, job.add(1)
    new.folder_check = on.TaskFailed("503")
    assert job.to_step(6) and new.starts == [(2, 2)] and "503" in new.warnings


def test_so_is_one_whose_first_request_fails():
    job = Job(2, every=2, upload=1.0).to_step(3)
    job[1].alive, new = False, job.add(1)
    new.folder_check = on.TaskFailed("503")
    job.until(lambda: new.warnings)
    new.folder_check = on.TaskDone()
    assert job.to_step(6) and new.starts == [(2, 2)]


def test_a_rescue_beside_a_slow_checkpoint_lets_no_savepoint_into_the_slot_of_a_running_write():
    job = Job(2, every=2, upload=50.0, room=10**9, grace=999.0).to_step(9)
    (slow,) = job[1].state.checkpoints.writes
    job[1].dispatch(on.QuorumLost())
    for _ in range(20):
        state = job.run(1)[1].state
        if any(each.number == slow.number and not each.cancelled for each in state.checkpoints.writes):
            assert state.rounds.ledger.committed.slot != 0, "the first savepoint is in that slot"
    assert job.rescued and state.latest.step > 20

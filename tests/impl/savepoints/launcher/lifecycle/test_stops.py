"""SIGTERM loses no step if any way to keep it fits the grace."""

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Target
from coxless.savepoints.records import Outcome
from tests.impl.savepoints.launcher.lifecycle.world import STALLS, Job


def preempt(job, *hosts):
    """SIGTERM, and SIGKILL after the grace. Returns the last step that the ranks have made."""
    for each in hosts or job:
        each.stop()
    job.run(job.config.grace)
    for each in hosts or job:
        each.alive = False
    return job.furthest


@pytest.mark.parametrize("machines", [1, 3])
def test_a_stop_saves_the_next_step_and_makes_no_other(machines):
    job = Job(machines, ranks=2, every=100, upload=1.0).to_step(4)
    assert (preempt(job), job.checkpoints, {each.result.outcome for each in job}) == (5, [5], {Outcome.STOPPED})
    assert job[0].warnings == "" and job[0].effects(do.Leave) == [do.Leave(job[0].result)]


def test_a_stop_of_all_during_a_slow_mirror_waits_for_no_mirror():
    job = Job(2, mirror=20.0, upload=1.0).to_step(30)
    assert preempt(job) == job.checkpoints[-1] == 31 and job[1].result


@pytest.mark.parametrize("stopped", [0, 2])
@pytest.mark.parametrize(("mirror", "upload"), [(0.0, None), (22.0, None), (22.0, 600.0), (100.0, 5.0)])
def test_a_notice_loses_no_step_if_one_mirror_or_one_write_fits(stopped, mirror, upload):
    job = Job(3, upload=upload, grace=30.0, tick=0.5).to_step(3)
    job.mirror = mirror
    step = preempt(job.to_step(7), job[stopped])
    job.mirror, spare = 0.0, job.add(stopped)
    assert job.until(lambda: spare.starts)[1].starts[-1] == (step, 3) and step == 8


@pytest.mark.slow
@settings(max_examples=12)
@given(
    st.integers(1, 3),
    st.floats(2, 30),
    st.sampled_from([0.0, 3.0, 60.0]),
    st.sampled_from([1.0, 600.0, None]),
    st.sampled_from([None, 1, 4]),
    st.booleans(),
)
@example(2, 2.0, 60.0, None, None, False)
@example(2, 9.0, 60.0, 600.0, 1, False)
def test_whenever_all_are_stopped_the_last_step_is_in_a_folder(machines, at, mirror, upload, every, has_room):
    job = Job(
        machines, mirror=mirror, upload=upload, every=every, room=has_room * 1e9, backs_up=True, grace=14.0, tick=0.5
    )
    assert preempt(job.run(at)) in job.checkpoints + job.rescued


@pytest.mark.slow
def test_the_plan_waits_for_the_parts_that_the_other_machines_still_write():
    job = Job(3, upload=3.0, least=1).to_step(8)
    job.mirror = 100.0
    job[1].stop()
    job.until(lambda: job[1].state.checkpoints.writes)[2].write = lambda: None
    job.run(5)[1].alive = False
    del job.run(20)[2].write
    assert job.until(lambda: job[0].starts[1:])[0].starts[1] == (9, 2)


def test_a_hand_over_that_is_loaded_from_the_folder_is_not_taken_for_a_new_savepoint():
    job = Job(3, every=100, upload=1.0, least=1).to_step(8)
    job.mirror = 100.0
    job[1].stop()
    job.until(lambda: job.checkpoints)[1].alive = False
    job.mirror, spare = 0.0, job.add(1)
    job.until(lambda: spare.starts).run(5)
    for each in (job[0], job[2]):
        assert each.effects(do.Load) and [opened.saved.step for opened in each.effects(do.OpenSlots)] == [9, 10]


def test_a_hand_over_that_nothing_fits_falls_back_and_says_why():
    job = Job(2, every=3, least=1).to_step(4)
    job.mirror = 100.0
    preempt(job, job[1])
    plan = job.until(lambda: job[0].starts[1:])[0].effects(do.BeginStart)[1].plan
    assert plan.saved.step == 3 and "step 5 was lost" in plan.note and "--grace" in plan.note


def test_a_machine_that_has_handed_over_leaves_without_waiting_for_its_upload():
    job = Job(2, every=100, upload=600.0).to_step(2)
    job[1].stop()
    assert job.run(8)[1].result.outcome is Outcome.STOPPED and job[1].state.end.vacates


def test_a_second_notice_during_the_hand_over_ends_the_job_at_once():
    job = Job(2, every=100, mirror=100.0, upload=1.0).to_step(2)
    job[1].stop()
    job.run(5)[0].stop()
    assert job.to_the_end(within=3).checkpoints == [3]


def test_ranks_that_come_to_no_boundary_leave_time_for_the_last_savepoint():
    job = Job(every=3, upload=4.0).to_step(10)
    job.step_time = 100.0
    preempt(job)
    assert job.checkpoints == [3, 9] and "have not come to a savepoint within --grace" in job[0].warnings
    assert job[0].result.outcome is Outcome.STOPPED


def test_a_stop_does_not_wait_for_ranks_that_are_in_no_loop_or_have_died():
    for job, fault in ((Job(set_up=100.0), lambda rank: None), (Job(ranks=2), lambda rank: rank.kill())):
        job.run(3)[0].stop()
        fault(job[0].ranks[0])
        assert job.to_the_end(within=2)[0].warnings == ""


def test_an_upload_that_can_still_end_is_not_cancelled_for_one_that_cannot():
    job = Job(upload=60.0, tick=0.5).run(57)
    preempt(job)
    assert job.checkpoints == [1]


def test_a_backup_begins_at_once_if_the_upload_is_known_to_be_too_slow_and_goes_when_the_state_is_safe():
    job = Job(upload=30.0, backs_up=True, grace=20.0, tick=0.5).run(35)
    job[0].stop()
    assert job.run(4).rescued == [job.furthest] and job[0].effects(do.TellRescue)[0].backup
    assert (job.to_the_end().checkpoints[-1], job.rescued) == (job.furthest, [])


@pytest.mark.parametrize(("upload", "backs_up"), [(3.0, True), (30.0, False)])
def test_there_is_no_backup_if_the_write_fits_or_both_folders_share_a_disk(upload, backs_up):
    job = Job(upload=upload, backs_up=backs_up).run(6)
    preempt(job)
    assert not job[0].effects(do.TellRescue)


def test_at_a_stop_a_folder_that_hangs_is_given_up_in_time_for_the_rescue():
    job = Job(every=100, upload=STALLS).to_step(2)
    job[0].stop()
    assert job.to_the_end(within=16).rescued == [3]


def test_then_the_other_machines_keep_their_backups_and_name_the_first():
    job = Job(2, every=100, upload=STALLS, backs_up=True, grace=20.0).to_step(2)
    preempt(job)
    assert job[1].result and job.folders[Target.RESCUE, job[1].name] and "the log of machine 0" in job[1].warnings


def test_a_launcher_without_state_does_not_wait_for_the_others():
    job = Job(2, every=100).to_step(1)
    job[0].take_part = lambda: None
    job[1].dispatch(on.Closed())
    assert job.run(5.25)[1].result.outcome is Outcome.STOPPED


def test_a_second_signal_cancels_the_write_and_says_so():
    job = Job(every=100, upload=100.0).to_step(2)
    job[0].stop()
    job.run(3)[0].dispatch(on.Cancelled())
    assert job[0].result and "at once" in job[0].effects(do.TellWrite)[0].failure


def test_launchers_that_lose_the_store_in_a_stop_each_write_their_part_of_the_last_step():
    job = Job(2, every=100, mirror=100.0, upload=1.0).to_step(2)
    job._decide = lambda: False
    job[0].stop()
    for each in job.run(4):
        each.dispatch(on.CrewLost("the store is gone"))
    assert job.to_the_end().checkpoints == [3] and job[0].result == (Outcome.FAILED, "the store is gone")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("slow", "named"),
    [
        ({"upload": 600.0}, "the checkpoint"),
        ({"mirror": 12.0}, "the mirror"),
        ({"step_time": 9.0}, "a step 9.0 s"),
        ({"mirror": 12.0, "upload": 1.0}, ""),
        ({"upload": 8.0}, ""),
    ],
)
def test_a_healthy_job_warns_once_if_nothing_would_fit_the_grace(slow, named):
    warnings = Job(2, tick=1.0, **slow).run(40)[0].warnings
    assert warnings.count("--grace is 10 s") == bool(named) and named in warnings

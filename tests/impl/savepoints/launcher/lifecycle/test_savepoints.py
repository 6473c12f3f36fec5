"""When savepoints are taken, and what a slow mirror or write does to them."""

import json
from itertools import pairwise

import pytest

from coxless._internal.codec import encode
from coxless.savepoints.interval import FaultHistory
from coxless.savepoints.launcher.lifecycle import commits, control, notices
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Target
from coxless.savepoints.launcher.lifecycle.notices import Fence, Request
from coxless.savepoints.launcher.lifecycle.rounds import chosen_interval
from coxless.savepoints.launcher.lifecycle.transition import is_idle
from coxless.savepoints.records import Outcome
from tests.impl.savepoints.launcher.lifecycle.world import STALLS, Job


def slots_of(host):
    return [each.slot for each in host.effects(do.Granted) if each.slot is not None]


@pytest.mark.parametrize("machines", [1, 3])
def test_each_commit_is_on_two_machines_and_the_slots_take_turns(machines):
    job = Job(machines, ranks=2, every=2).to_step(7)
    for place, host in enumerate(job):
        assert (host.commits, slots_of(host)) == ([2, 4, 6], [0, 0, 1, 1, 0, 0])
        assert [{part.first // 2 for part in each.parts} for each in host.state.copies] == [
            {place, (place - 1) % machines}
        ]


@pytest.mark.slow
def test_without_a_fixed_interval_savepoints_take_a_150th_of_the_time():
    job = Job(2, pause=0.5, tick=1.0).run(2100)
    gaps = [later - earlier for earlier, later in pairwise(job[1].times(do.Committed))]
    assert gaps[-3:] == pytest.approx([75] * 3, abs=3)
    assert max(gaps[:3]) < 12, "a young job takes them more often"


def test_a_single_launcher_is_idle_until_the_next_savepoint_is_due_and_one_of_several_never():
    alone, first = (Job(machines, pause=8.0, tick=1.0).run(30)[0].state for machines in (1, 2))
    assert is_idle(alone) and not is_idle(first)
    assert not is_idle(alone._replace(now=alone.rounds.next_at))


def test_the_first_failure_shortens_the_wait_for_the_very_next_savepoint_and_all_later_ones():
    job = Job(pause=8.0, tick=1.0).run(199)
    assert job[0].times(do.Committed) == pytest.approx([2, 62], abs=2), "the first pause may be long by chance"
    job[0].ranks[0].kill()
    assert job.run(170)[0].times(do.Committed)[2:] == pytest.approx([280, 361], abs=2)  # 10 pauses


def test_a_requeued_job_goes_on_with_the_interval_that_its_faults_call_for():
    state = Job(pause=1.0, tick=1.0).run(200)[0].state
    requeued = state.with_ring(past=state.ring.past._replace(earlier_faults=FaultHistory(18, 3400.0)))
    assert chosen_interval(state) == pytest.approx(50, abs=1)
    assert chosen_interval(requeued) == pytest.approx(20, abs=0.1)  # the root of 2 x 1 s x 3600 s / 18


def test_the_wait_at_the_fence_is_part_of_that_savepoints_pause_only():
    job = Job(every=5).to_step(1)
    host, name = job[0], job[0].state.ring.name
    host.dispatch(on.Received(name, Fence(last=False)))
    job.to_step(2).run(0.5)
    host.dispatch(on.Received(name, Request(2)))
    assert [each.pause for each in job.to_step(6)[0].effects(do.Committed)] == pytest.approx([0.51, 0.01])


def test_a_fence_that_nobody_lifts_ends_by_itself_and_one_of_another_start_holds_nobody():
    job = Job(every=100).to_step(1)
    job[0].dispatch(on.Received("another start", Fence(last=False)))
    job.to_step(2)[0].dispatch(on.Received(job[0].state.ring.name, Fence(last=False)))
    assert job.to_step(4)[0].effects(do.Granted)[0].waited == 1.0 and job.now == pytest.approx(6.25, abs=0.3)


def test_all_machines_give_a_savepoint_the_step_of_the_first():
    job = Job(2, every=2, upload=0.0)
    job[1].skew = 100
    job.to_step(5)
    assert (job[1].commits, job[1].ranks[0].status.step, job.checkpoints) == ([2, 4], 5, [2, 4])


def test_machines_at_different_places_of_the_script_commit_nothing_and_say_so():
    job = Job(2, every=1)
    job[1].place = "elsewhere"
    assert job.to_step(7)[0].commits == [] and "the last 6 savepoints have failed" in job[0].warnings
    assert job[0].state.copies == ()


def test_so_do_the_ranks_of_one_machine():
    job = Job(ranks=2, every=100).to_step(1)
    for rank, job[0].place in enumerate("ab"):
        job[0].dispatch(on.Asked(rank, 1, 1))
    assert "different iterations" in job.run(0.25)[0].effects(do.NotCommitted)[0].reason


def test_a_round_that_a_rank_passes_fails():
    job = Job(ranks=2, every=100).to_step(1)
    job[0].dispatch(on.Asked(0, 1, 1))
    job[0].ranks[1].show(tick=2)
    assert [each.step for each in job.run(0.25)[0].effects(do.NotCommitted)] == [1]


def test_a_failed_copy_on_one_machine_is_followed_by_another_savepoint_at_once():
    job = Job(3, every=5)
    job[2].copy_failure = "no room"
    job.to_step(5)[2].copy_failure = ""
    assert [each.commits for each in job.to_step(7)] == [[6]] * 3 and len(job[0].starts) == 1


def test_a_rank_waits_once_for_a_slow_mirror_and_then_trains_on():
    job = Job(2, every=1, mirror=30.0, grace=99.0).run(29)
    assert job.furthest > 15 and job[0].warnings.count("after waiting 10 s for the last one") == 1


def test_a_mirror_may_take_any_time_while_it_moves():
    job = Job(2, mirror=200.0, grace=999.0, tick=2.0).run(220)
    assert (job[0].commits[:1], job[0].warnings) == ([2], "")


def test_a_mirror_that_stands_still_is_named_and_given_up():
    job = Job(2, mirror=STALLS, tick=2.0).run(130)
    assert job[0].warnings == "this machine has waited 60 s for the savepoint of step 2 from machine 1 (h1)"
    assert "has seen no progress in 120 s" in job[0].effects(do.NotCommitted)[0].reason


@pytest.mark.parametrize("machines", [1, 2])
def test_savepoints_go_on_during_a_slow_write_and_never_in_its_slot(machines):
    job = Job(machines, every=2, upload=40.0, grace=99.0).to_step(13)
    assert (job[0].commits, slots_of(job[0]), job[0].warnings) == ([2, 4, 6, 8, 10, 12], [0, 1, 2, 1, 2, 1], "")


def test_without_room_for_a_third_copy_and_its_mirror_they_pause_until_its_end_and_the_user_is_told():
    job = Job(2, upload=20.0, room=1999, grace=99.0).run(20)
    assert slots_of(job[0]) == [0, 1] and job[0].warnings.count("a third copy of the state does not fit") == 1
    assert job.furthest >= 18 and slots_of(job.run(4)[0])[2] == 0


def test_a_quick_write_needs_no_third_slot():
    assert set(slots_of(Job(every=1, upload=0.75, step_time=0.25).to_step(8)[0])) == {0, 1}


def test_the_disk_rests_nine_times_as_long_as_the_write_has_taken():
    job = Job(2, every=1, upload=2.0).run(26)
    assert job.checkpoints == [1, 20] and [each.state.checkpoints.complete.step for each in job] == [20, 20]


@pytest.mark.slow
def test_a_write_that_stands_still_is_named_and_frees_its_slot():
    job = Job(upload=STALLS, room=0, tick=1.0).run(70)
    assert [each.failure for each in job[0].effects(do.TellWrite)] == ["the folder has not answered for 60 s"]
    assert len(job[0].commits) > 2 and len(job.run(600)[0].effects(do.BeginWrite)) == 1, "hung threads do not pile up"


def test_fingerprints_follow_their_checkpoint_and_go_to_the_next_machine_once_the_step_is_over():
    job = Job(2, every=5, upload=0.0).to_step(6)
    assert len(job[0].effects(do.BeginWrite)) == 1 and not job[0].effects(do.SendFingerprints)
    job[0].dispatch(on.Fingerprinted(job[0].state.latest.number))
    assert job.run(1)[0].effects(do.BeginWrite)[1].order.fingerprints
    assert [each.peer for each in job[0].effects(do.SendFingerprints)] == [job[1].me]


@pytest.mark.parametrize("room", [0, STALLS])
@pytest.mark.parametrize(("machines", "mirror"), [(1, 0.0), (2, 0.0), (2, 30.0)])
def test_a_job_that_finishes_writes_its_last_step_however_slow_the_write_and_the_mirror(machines, mirror, room):
    job = Job(machines, steps=10, upload=100.0, mirror=mirror, room=room, tick=1.0).to_the_end()
    assert (job.checkpoints, {each.result.outcome for each in job}) == ([10], {Outcome.FINISHED})
    assert job.now < 120 + mirror, "it waits neither for the older write nor for the last mirror"
    assert job[0].commits[-1] == 10 and job[0].effects(do.EndRanks) == [do.EndRanks(job[0].result, None)]


def test_the_last_step_is_written_even_if_it_cannot_be_mirrored():
    assert Job(2, steps=3, every=100, upload=1.0, pulls_fail=True).to_the_end().checkpoints == [3]


@pytest.mark.parametrize("reason", ["the ranks have ended", "any words"])
@pytest.mark.parametrize("obstacle", notices.Obstacle)
def test_a_refusal_keeps_a_whole_round_by_its_kind_and_not_by_its_words(obstacle, reason):
    state = Job(2, every=2, mirror=STALLS).to_step(3)[0].state
    answer = notices.decode(json.loads(json.dumps(encode(notices.Refused(obstacle, reason)))))
    after = commits.task_ended(state, state.ring.task, control.result_of(answer), [])
    assert state.rounds.facts.saved is not None
    assert (after.rounds == state.rounds) == (obstacle is notices.Obstacle.START_ENDED)


def test_a_job_has_not_finished_while_a_rank_of_another_machine_runs():
    job = Job(2, steps=3, upload=0.0).to_step(3)
    job[1].ranks[0].hangs = True
    assert job.run(5)[1].ranks[0].lives and job[0].result is None


def test_a_finished_job_without_a_checkpoint_folder_writes_nothing():
    assert not Job(steps=3).to_the_end()[0].effects(do.BeginWrite)


@pytest.mark.slow
@pytest.mark.parametrize("machines", [1, 3])
def test_a_last_checkpoint_that_the_folder_does_not_take_is_rescued(machines):
    job = Job(machines, steps=3, upload=0.0, full=[Target.CHECKPOINT]).to_the_end()
    assert (job.rescued, job[0].result.outcome, len(job[0].effects(do.TellRescue))) == ([3], Outcome.FAILED, 1)


@pytest.mark.parametrize("machines", [1, 2])
def test_a_job_whose_result_no_folder_takes_has_failed(machines):
    result = Job(machines, steps=3, upload=0.0, full=list(Target)).to_the_end()[0].result
    assert result == (Outcome.FAILED, "the state of step 3 is lost, since no folder has taken it")


def test_a_machine_that_is_lost_during_the_last_write_has_its_part_written_from_the_mirror():
    job = Job(2, steps=3, every=100, upload=10.0).run(8)
    job[1].alive = False
    assert job.to_the_end().checkpoints == [3]

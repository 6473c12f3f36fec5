"""The checkpoints of real jobs with sharded replicas. One counts only if all its shards are there."""

import shutil
import signal

import pytest
import torch

from coxless.training import whole_weights
from tests.impl.training.sharded import task

pytestmark = [pytest.mark.processes, pytest.mark.long]


def announced(job):
    return sorted(position for each in job.launchers for position in each.told("checkpoint_saved", "position"))


def first_update(job):
    return min(each["position"] for each in job.notes("applied"))


def test_a_kill_of_all_ranks_in_a_save_resumes_from_the_last_whole_checkpoint_with_more_replicas(job):
    faults = [{"place": "save", "rank": 1, "at": 6}]
    assert job.run(1, 2, "--restarts 0", faults=faults, keep=1) == [1]
    assert job.saved(1) == [2, 4] and announced(job) == [2, 4]
    assert job.run(2, 2, keep=1) == [0, 0]
    assert first_update(job) == 4
    job.check()
    weights = whole_weights(job.folder / "checkpoints")
    torch.testing.assert_close(weights, task.alone(job.options)[0].state_dict(), rtol=0, atol=1e-10)
    task.build().load_state_dict(weights)


def test_the_survivor_of_a_kill_in_a_save_writes_the_checkpoints_from_then_on(job):
    assert job.run(faults=[{"place": "save", "replica": 0, "rank": 1, "at": 4}], keep=3) == [0, 0]
    assert job.saved(0)[-3:] == job.saved(1)[-3:] == [8, 10, 12]
    job.check()


def test_a_job_whose_ranks_are_all_killed_at_once_goes_on_from_its_checkpoint(job):
    assert job.run(faults=[{"place": "start of the body", "at": 7}], keep=2, waits=False) == [0, 0]
    made = [each["position"] for each in job.notes("applied", rank=0)]
    assert made.count(1) == 2 and len(job.notes("struck")) >= 2
    job.check()


def test_sigterm_to_one_rank_makes_all_shards_save_the_same_last_step(job):
    faults = [{"place": "forward", "rank": 1, "at": 5, "kind": "term"}]
    assert job.run(1, 2, "--restarts 0", faults=faults, keep=3) == [1]
    assert job.saved(0)[-1] == job.saved(1)[-1] == 5
    assert job.run(1, keep=3) == [0] and first_update(job) == 5
    job.check()


def test_sigterm_to_the_launchers_saves_the_last_step(job):
    launchers = job.start(steps=10_000, keep=2, waits=False)  # one replica may begin a step after the other has left
    launchers[0].until(lambda: job.notes("applied", position=8))
    for each in launchers:
        each.process.send_signal(signal.SIGTERM)
    assert [each.wait() for each in launchers] == [143, 143]
    last = job.saved(0)[-1]
    assert last == job.saved(1)[-1] == announced(job)[-1] >= max(job.replicas_by_update(0))
    weights = task.alone({"steps": last})[0].state_dict()
    torch.testing.assert_close(whole_weights(job.folder / "checkpoints"), weights, rtol=0, atol=1e-10)


def test_a_replica_that_gets_sigterm_one_vote_after_the_writer_saves_the_update_that_it_made_alone(job):
    first = {"place": "end of the body", "replica": 0, "at": 5, "kind": "term"}
    second = {"place": "after the vote", "replica": 1, "at": 5, "kind": "term"}
    assert job.run(2, 2, "--restarts 0", faults=[first, second], keep=3, waits=False) == [1, 1]
    assert (max(job.replicas_by_update(0)), max(job.replicas_by_update(1))) == (4, 5)
    assert job.saved(0)[-1] == job.saved(1)[-1] == announced(job)[-1] == 6
    weights = task.alone({"steps": 6})[0].state_dict()
    torch.testing.assert_close(whole_weights(job.folder / "checkpoints"), weights, rtol=0, atol=1e-10)


def test_while_the_storage_of_one_shard_fails_the_others_keep_the_last_whole_checkpoint(job):
    faults = [{"place": "save", "rank": 1, "at": 6, "until": 99, "kind": "full disk", "lasts": True}]
    assert job.run(1, 2, "--advance-timeout 5", faults=faults, keep=1, steps=16) == [1]
    assert announced(job) == [2, 4]
    whole, oldest, *unsettled, last = job.saved(0)  # a write that has ended in the last step may be whole, and stays
    assert (whole, oldest, last) == (4, 6, 16) and len(unsettled) <= 1 and job.saved(1)[-1] == 4
    rescued = whole_weights(job.launchers[0].rescued)
    torch.testing.assert_close(rescued, task.alone(job.options)[0].state_dict(), rtol=0, atol=1e-10)
    assert job.run(1, keep=1, steps=16) == [0] and first_update(job) == 4
    assert "the checkpoint of position 16 lacks a shard" in job.output
    job.check()


def test_a_job_changes_its_layout_twice_and_is_rolled_back_to_the_first(job):
    assert job.run(1, keep=3, steps=4) == [0]
    assert job.run(1, 3, keep=3, steps=6) == [0] and first_update(job) == 4
    job.check()
    assert job.run(2, 2, keep=3, steps=7, layout="tp") == [0, 0] and first_update(job) == 6
    job.check()
    assert job.run(2, 2, "--resume-from 6", keep=3, steps=8) == [0, 0] and first_update(job) == 6
    job.check()


def test_a_folder_without_one_shard_is_refused(job):
    assert job.run(1, keep=2, steps=6) == [0]
    shutil.rmtree(job.folder / "checkpoints" / "shard-1-of-2")
    assert job.run(1, 2, "--restarts 0", keep=2) == [1] and "shard 1 of 2 lacks each checkpoint" in job.output
    assert not job.notes("applied") and job.saved(0) == [4, 6]

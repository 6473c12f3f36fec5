"""The checkpoints of `DataParallel` leave a GPU beside the loop body, and hold exactly the state of their step."""

import pytest

from tests.gpu.jobs import shares_job

pytestmark = shares_job("checkpoints", 30)


@pytest.fixture(scope="module")
def job(machine):
    flags = ("--restarts", 1, "--backoff", 0, "--no-standby")
    job = machine.at(machine.folder / "checkpoints").run("checkpoints.py", 1, *flags)
    assert job.code == 0
    return job


def test_each_checkpoint_has_the_bits_that_its_update_has_left_also_after_a_resume(job):
    states = {(each["position"], each["digest"]) for each in job.noted("state")}
    assert len(states) == 14 and set(job.results[0]["saved"].items()) <= states


def test_a_copy_that_the_body_has_spoiled_is_taken_again_in_the_next_step(job):
    assert sorted(job.results[0]["saved"]) == [3, 7, 9, 12, 14]


def test_a_rank_with_a_dead_context_ends_at_once_with_its_own_error_and_resumes_from_its_checkpoint(job):
    assert job.told("rank_exited", "code") == [1, 0] and "device-side assert triggered" in job.log
    failed, finished = job.told("rank_exited", "time")
    usual_exit = finished - job.noted("state")[-1]["time"]
    assert failed - job.noted("asserts")[0]["time"] < usual_exit + 10
    assert job.told("checkpoint_loaded", "position") in ([9], [12])  # the copy of 12 may end before the assert


@pytest.mark.real_gpu
def test_memory_is_locked_while_the_script_captures_a_graph(job):
    assert [each["counter"] for each in job.noted("replayed")] == [1]
    assert "can be page-locked" not in job.log

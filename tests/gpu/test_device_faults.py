"""One job of DDP and FSDP2 meets the faults of a GPU in turn. stand_in/control.cpp says how each behaves."""

import pytest

from tests.gpu.jobs import DDP_AND_FSDP2, assert_same_bits

pytestmark = pytest.mark.stand_in
FAULTS = "await-standby:0:5,await-standby:1:5,out-of-memory:1:5,ecc:1:9,endless-collective:0:13,lose-device:1:17"


def launch(gpus, machine, *flags, **variables):
    flags += ("--savepoint-every", 4, "--exact", "--checkpoint", machine.folder / "after-device-faults")
    return gpus.run("loop.py", 2, *flags, **DDP_AND_FSDP2, **variables)


@pytest.fixture(scope="module")
def job(machine):
    flags = ("--collective-timeout", 20, "--restarts", 10, "--backoff", 0)
    # It has the last two devices, so that no other takes the number of the lost one.
    return launch(machine.at(machine.folder / "faulty"), machine, *flags, FAULTS=FAULTS, CUDA_VISIBLE_DEVICES="2,3")


@pytest.mark.parametrize(
    ("number", "error"), [(0, "CUDA out of memory"), (1, "uncorrectable ECC error"), (3, "unspecified launch failure")]
)
def test_an_error_of_a_device_is_named_and_charged_to_its_rank(job, number, error):
    assert job.told("rank_failed", "rank")[number] == 1
    assert error in job.told("rank_failed", "reason")[number]


def test_a_collective_that_never_ends_times_out(job):
    assert "NCCL's watchdog" in job.told("rank_failed", "reason")[2]


def test_the_job_resumes_exactly_after_each_fault_that_leaves_it_the_device(job):
    assert job.told("savepoint_resumed", "position") == [4, 8, 12]
    assert job.told("resume_checked", "result") == ["exact"] * 3


def test_a_lost_device_ends_the_job_loudly_and_another_machine_finishes_it(job, gpus, machine):
    assert job.code == 1
    reason = job.told("rank_failed", "reason")[-1]
    assert "invalid device ordinal" in reason and "Check nvidia-smi" in reason
    moved = launch(gpus, machine, "--no-standby")
    assert (moved.code, moved.told("checkpoint_loaded", "position")) == (0, [16])
    assert_same_bits(moved.results, gpus.reference("loop.py", 2, **DDP_AND_FSDP2).results)


def test_a_script_that_falls_back_to_the_cpu_after_a_lost_device_is_warned(gpus):
    flags = ("--savepoint-every", 4, "--no-standby")
    job = gpus.run("any_device.py", 1, *flags, FAULTS="lose-device:0:6", CUDA_VISIBLE_DEVICES=3)
    assert (job.code, job.results) == (0, {0: {"device": "cpu", "steps": 10}})
    assert "used a GPU before and finds none now" in job.log

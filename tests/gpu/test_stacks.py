"""Each stack under a kill, a hang, a stop and another number of ranks, compared with its run without coxless.

A start costs more than the training, so one launch meets all faults, and the tests share it.
"""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.gpu.jobs import DDP_AND_FSDP2, assert_same_bits, shares_job

STACKS = {
    "ddp+fsdp2": ("loop.py", DDP_AND_FSDP2),
    "two-devices": ("loop.py", {"MODELS": "two-devices", "BACKEND": "gloo"}),  # NCCL's ranks cannot share GPUs
    "transformers": ("with_transformers.py", {}),
    "lightning": ("with_lightning.py", {}),
    "deepspeed": ("with_deepspeed.py", {"DS_ACCELERATOR": "cuda"}),
}
FLAGS = ("--savepoints", "--exact", "--checkpoint", "saved")
FAULTS = "await-standby:0:5,await-standby:1:5,kill:0:5,hang:1:9,stop:0:13"
ORDINARY_STEPS = range(26, 29)
"""In the first eleven steps of each process, DDP itself waits for the device to time them."""


class Stack:
    def __init__(self, name, gpus, script, variables):
        self.name, self._gpus, self._script, self._variables = name, gpus, script, variables
        flags = (*FLAGS, "--savepoint-every", 4, "--collective-timeout", 20, "--grace", 120)
        flags += ("--standby-import", "torchmetrics", "--standby-import", "transformers.trainer")
        with ThreadPoolExecutor(1 if gpus.libraries else 2) as pool:  # the stand-in computes on the CPU
            plain = pool.submit(self._beside("plain").reference, script, 2, **variables)
            stopped = pool.submit(gpus.for_long_jobs().run, script, 2, *flags, FAULTS=FAULTS, **variables)
            self.reference, self.stopped = plain.result(), stopped.result()
            self._resumes = {ranks: pool.submit(self._resume, ranks) for ranks in (2, 1)}

    def _beside(self, name):
        return self._gpus.at(self._gpus.folder.with_name(f"{self.name}-{name}"))

    def _resume(self, ranks):
        gpus = self._beside(f"resumed-on-{ranks}")
        shutil.copytree(self._gpus.folder / "saved", gpus.folder / "saved")
        flags = (*FLAGS, "--savepoint-every", 1000, "--no-standby", "--restarts", 0)
        outcome = gpus.run(self._script, ranks, *flags, **self._variables)
        stopped_at = self.stopped.told("savepoint_committed", "position")[-1]
        assert outcome.told("checkpoint_loaded", "position") == [stopped_at]
        return outcome

    def resume(self, ranks):
        return self._resumes[ranks].result()

    @property
    def resumed(self):
        return self.resume(2)


def case(name):
    only_here = [pytest.mark.stand_in] if name == "deepspeed" else []  # it would have to be installed first
    return pytest.param(name, marks=[shares_job(name, 120), *only_here])


@pytest.fixture(scope="module", params=list(map(case, STACKS)))
def stack(request, machine):
    if request.param == "two-devices":
        machine.need(2)
    script, variables = STACKS[request.param]
    if request.param == "deepspeed":
        variables = variables | {"PYTHONPATH": request.getfixturevalue("deepspeed_path")}
    return Stack(request.param, machine.at(machine.folder / request.param), script, variables)


def test_a_kill_and_a_hang_are_charged_to_their_ranks_and_the_restarts_are_warm(stack):
    assert stack.stopped.told("rank_failed", "rank") == [0, 1]
    assert stack.stopped.told("savepoint_resumed", "position") == [4, 8]
    assert stack.stopped.told("rank_restarted", "detail") == ["from the standby"] * 4


def test_after_those_and_a_stop_the_result_has_the_bits_of_a_run_without_faults(stack):
    assert (stack.stopped.code, stack.stopped.results, stack.resumed.code) == (143, {}, 0)
    assert stack.stopped.told("resume_checked", "result") == ["exact"] * 2
    assert_same_bits(stack.resumed.results, stack.reference.results)


def test_coxless_adds_no_synchronization_and_no_device_allocation_to_an_ordinary_step(stack):
    def costs(outcome):
        return {(rank, step): outcome.cost_of(rank, step) for rank in (0, 1) for step in ORDINARY_STEPS}

    assert costs(stack.resumed) == costs(stack.reference)
    assert all(each["allocations"] for each in costs(stack.reference).values())


def test_one_rank_goes_on_from_the_stop_of_two_within_rounding_or_says_why_not(stack):
    alone = stack.resume(1)
    if stack.name == "deepspeed":
        assert alone.code == 1 and "cannot become 1: DeepSpeed's partitions" in alone.log
        return
    assert alone.code == 0
    for name, expected in stack.reference.results[0]["learned"].items():
        error = (alone.results[0]["learned"][name] - expected).norm() / expected.norm()
        assert error < (5e-3 if "16" in name else 1e-4), name  # one step is about 3 % of what was learned

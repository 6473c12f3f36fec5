"""DeepSpeed itself, on CPUs. The reference is the same script without coxless."""

import os
import re

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from tests.impl.savepoints.jobs import Job
from tests.impl.savepoints.stacks.faulty import ROOT, SCRIPTS, check_kill_and_stop

pytestmark = [pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(900)]

FAULTS = "kill:1:11,stop:0:20"
"""After so many batches, of which two make an update."""
ENGINES = [f"{stage}-{precision}" for stage in "3210" for precision in ("fp32", "bf16", "fp16")]
ENGINES += ["1-bf16+fp32", "2-fp16-offload", "3-fp16-offload"]


@pytest.fixture(scope="module")
def variables(deepspeed_path):
    return {"PYTHONPATH": deepspeed_path, "DS_ACCELERATOR": "cpu"}


def test_each_stage_and_precision_ends_as_without_faults(variables, tmp_path):
    result = check_kill_and_stop("deepspeed_loop.py", 2, tmp_path, FAULTS, ENGINES=" ".join(ENGINES), **variables)
    assert len(re.findall(r"fp16\S* \S+ \S+ skipped=[1-9]'", result)) >= 5  # overflows have moved the loss scales


def test_all_that_initialize_returns_can_be_tracked_and_the_checkpoint_has_whole_weights(variables, tmp_path, caplog):
    check_kill_and_stop("deepspeed_loop.py", 3, tmp_path, FAULTS, ENGINES="3-bf16", **variables)
    dcp_to_torch_save(next(tmp_path.glob("saved/savepoint-*14/model")), tmp_path / "whole.pt")
    whole, gathered = torch.load(tmp_path / "whole.pt"), torch.load(tmp_path / "gathered.pt")
    torch.testing.assert_close({name: whole[name] for name in gathered}, gathered, rtol=0, atol=0)
    variables = variables | {"PYTHONPATH": f"{variables['PYTHONPATH']}{os.pathsep}{ROOT}", "ENGINES": "3-bf16"}
    alone = Job(
        SCRIPTS / "deepspeed_loop.py", 1, tmp_path, restarts=0, checkpoint=tmp_path / "saved", **variables
    ).run()
    assert alone.code
    assert "cannot become 1: DeepSpeed's partitions" in caplog.text


@pytest.mark.parametrize("engine", ["3-fp32", "2-fp32"])
@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
def test_a_trainer_ends_as_without_faults(trainer, engine, variables, tmp_path):
    check_kill_and_stop(f"deepspeed_{trainer}.py", 2, tmp_path, FAULTS, ENGINES=engine, **variables)


def test_what_cannot_be_resumed_is_refused_by_name_at_track(variables, tmp_path):
    job = Job(SCRIPTS / "deepspeed_refused.py", 1, tmp_path, restarts=0, **variables).run()
    said = "".join(line for _, _, line in job.lines if line.startswith("refused:"))
    assert re.search("without its DeepSpeed engine.*with MoE layers.*with a PipelineModule", said), job.errors

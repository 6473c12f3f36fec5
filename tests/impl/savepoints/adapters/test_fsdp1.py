"""FSDP1 resumes bit for bit, or is refused before its first step."""

import pytest
import torch
import torch.distributed as dist

from coxless.savepoints.adapters.fsdp1 import Fsdp1Adapter
from tests.impl.savepoints.jobs import Job, unmodified

pytestmark = pytest.mark.filterwarnings("ignore:FSDP is switching")


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.parametrize(("ranks", "settings"), [(2, {}), (4, {"ALL": 1})])
def test_it_resumes_bit_for_bit_and_its_checkpoint_has_the_unwrapped_weights(ranks, settings, tmp_path):
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    job = Job(
        "fsdp1.py", ranks, tmp_path, restarts=1, every=4, checkpoint=tmp_path / "c", FAULTS="kill:1:5", **settings
    )
    assert job.run().code == 0, job.errors
    assert job.results == unmodified("fsdp1.py", ranks, **settings), job.errors
    assert job.told("resume_checked", "position", "result") == [(4, "exact")], job.errors
    assert [each for each in job.errors.splitlines() if "Warning: " not in each and not each.startswith(" ")] == []
    dcp_to_torch_save(max(tmp_path.glob("c/**/model")), tmp_path / "saved.pt")
    saved = {name: each for name, each in torch.load(tmp_path / "saved.pt").items() if not name.endswith(".mean")}
    torch.testing.assert_close(saved, torch.load(tmp_path / "whole.pt"), rtol=0, atol=0)


@pytest.fixture
def wrapped():
    from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield lambda **precision: FullyShardedDataParallel(
        torch.nn.Linear(2, 2), mixed_precision=MixedPrecision(**precision), device_id=torch.device("cpu")
    )
    dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.usefixtures("loopback")
def test_a_setting_that_cannot_resume_is_refused_by_name(wrapped, monkeypatch):
    with pytest.raises(ValueError, match="keep_low_precision_grads=True does not work with savepoints: leave"):
        Fsdp1Adapter(wrapped(param_dtype=torch.bfloat16, keep_low_precision_grads=True)).check([])
    (model := wrapped()).register_comm_hook(residuals := {}, print)
    Fsdp1Adapter(model).check([residuals])
    with pytest.raises(ValueError, match="an untracked dict as the state of its communication hook"):
        Fsdp1Adapter(model).check([])
    monkeypatch.setenv("FSDP_USE_FULL_PREC_IN_EVAL", "1")
    with pytest.raises(ValueError, match="FSDP_USE_FULL_PREC_IN_EVAL=1"):
        Fsdp1Adapter(wrapped()).check([])

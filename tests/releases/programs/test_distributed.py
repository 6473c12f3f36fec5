"""The recipe of docs/upgrade.md takes up a checkpoint that `coxless.distributed` wrote, and loses nothing of it."""

import builtins
from collections import defaultdict
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest
import torch

from tests.project.docs.test_code_blocks import blocks
from tests.releases import LAST, RELEASES, unpack, version_of
from tests.releases.programs import running

STORED = [each for release in RELEASES for each in release.glob("results/ported_ddp.tar.xz")]
PORTED = """
import coxless
import torch
import torch.distributed as dist
from common import BATCH, Model, X, finish, optimizer_of
from coxless.training.data.sharding import seed_of
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS, DATA = 14, X[:24]
dist.init_process_group("gloo")
loader = DataLoader(DATA, BATCH, sampler=DistributedSampler(DATA))
net = Model()
optimizer, scheduler = optimizer_of(net)

def train_on(batch):
    position = epoch * (len(loader) + 1) + number
    torch.manual_seed(seed_of(0, "global", position, "batch", 0))  # the noise of the stored run
    (loss := model(batch)).backward()
    dist.all_reduce(summed := loss.detach().clone())
    optimizer.step()
    optimizer.zero_grad()
    return summed.item()

RECIPE
for buffer in net.buffers():  # the stored run ends with those of rank 0
    dist.broadcast(buffer, 0)
finish(net.state_dict(), total=total)
dist.destroy_process_group()
"""
"""The stored program `ported_ddp.py`, on torch's own classes."""


def recipe() -> str:
    (code,) = (each.code for each in blocks() if each.reason == "tests/releases/programs/test_distributed.py")
    return code


@pytest.mark.long_after_first
@pytest.mark.processes
@pytest.mark.usefixtures("loopback", "quick_processes")
@pytest.mark.parametrize("stored", STORED, ids=lambda stored: version_of(stored.parents[1]))
def test_the_ported_script_goes_on_within_the_epoch_and_ends_as_the_old_one(stored: Path, tmp_path: Path) -> None:
    unpack(stored, tmp_path)
    (tmp_path / running.CHECKPOINTS).rename(tmp_path / "old")
    running.copy_programs(LAST / "programs", tmp_path / "programs")
    (script := tmp_path / "programs/migrated.py").write_text(PORTED.replace("RECIPE", recipe()))
    running.assert_same(running.run(script, tmp_path), running.after(stored))


@pytest.mark.parametrize("closed", [11, 12], ids=["before the scheduler's step", "after it"])
def test_from_the_end_of_an_epoch_the_scheduler_steps_once_for_it(closed: int, tmp_path: Path) -> None:
    unpack(STORED[0], tmp_path)
    old = torch.load(tmp_path / "checkpoints/position-000000050.pt") | {"position": 12 * 4 + 3}
    [*old["registered"].values()][-1]["closed"] = closed
    names = defaultdict(MagicMock, EPOCHS=14, train_on=Mock(return_value=0.0), **vars(builtins))
    names["torch"].load.return_value = old
    names["loader"].__len__.return_value, names["loader"].__iter__.return_value = 3, "abc"
    names["coxless"].track().range = range
    exec(recipe(), {}, names)
    assert (names["train_on"].call_count, names["scheduler"].step.call_count) == (3, 13 - closed)

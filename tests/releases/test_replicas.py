"""The checkpoints that sharded replicas of a release wrote open whole."""

import subprocess
import sys

import pytest
import torch

from coxless.training import whole_weights
from tests.releases import sharded_job, unpack
from tests.releases.job import UPDATES
from tests.releases.test_files import each_stored

ROUNDING = {"rtol": 0, "atol": 1e-5}
"""An update moves the weights by about 0.02."""


def weights_of_plain_torch(updates):
    optimizer, scheduler = sharded_job.optimizer_of(model := sharded_job.build())
    for position in range(updates):
        optimizer.zero_grad()
        sharded_job.backward(model, sharded_job.batch(position))
        optimizer.step()
        scheduler.step()
    return model.state_dict()


@each_stored("sharded_folder.tar.xz")
def test_the_shards_make_up_the_weights_of_plain_torch(stored, tmp_path):
    unpack(stored, tmp_path)
    torch.testing.assert_close(whole_weights(tmp_path / "checkpoints"), weights_of_plain_torch(UPDATES), **ROUNDING)


@pytest.mark.long_after_first
@pytest.mark.processes
@pytest.mark.usefixtures("loopback", "quick_processes")
@pytest.mark.parametrize("ranks", [2, 3])
@each_stored("sharded_folder.tar.xz")
def test_a_replica_makes_only_the_remaining_updates_and_ends_as_plain_torch(stored, tmp_path, ranks):
    unpack(stored, tmp_path)
    total = UPDATES + 3
    line = ["run", "--sharded", f"--ranks={ranks}", "--restarts=0", sharded_job.__file__, str(total)]
    done = subprocess.run([sys.executable, "-m", "coxless", *line], cwd=tmp_path, capture_output=True, timeout=280)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()
    final = torch.load(tmp_path / "final.pt")
    assert (final["made"], final["kept"]) == ([*range(UPDATES, total)], [*range(total)])
    torch.testing.assert_close(final["weights"], weights_of_plain_torch(total), **ROUNDING)

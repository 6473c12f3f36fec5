"""Both sides of the manual's port of a DDP script train the model."""

import subprocess
import sys

import pytest
import torch

from tests.project.docs.test_code_blocks import blocks

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("quick_processes")]


@pytest.mark.long_after_first
@pytest.mark.parametrize("side", "+-", ids=["after", "before"])
def test_the_script_learns_to_add_its_inputs(side, tmp_path):
    (diff,) = (each.code for each in blocks() if each.reason.endswith("test_port.py"))
    lines = (line[1:] for line in diff.splitlines() if line[:1] in ("", " ", side))
    (tmp_path / "train.py").write_text("\n".join(lines), encoding="utf-8")
    command = [sys.executable, "-m", "coxless", "run", "--ranks", "2", "--restarts", "0", "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    torch.testing.assert_close(torch.load(tmp_path / "model.pt")["weight"], torch.ones(1, 8), rtol=0, atol=0.01)

"""The script in docs/training.md survives a kill, and a job that runs it goes on after the death of all."""

import re
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from coxless.training import DataParallel, batch_at
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, together
from tests.impl.training.restart.test_checkpoints import positions

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("quick_processes")]

PAGE = Path(__file__).parents[4] / "docs" / "training.md"
ENDLESS = 10**6
KILL = """
        if step.position == 20 and step.index == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), 9)
        rows ="""


def code(number: int) -> str:
    """One of the page's blocks that name this file as their test."""
    blocks: list[str] = re.findall(r"test_whole_job.py -->\n```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return blocks[number]


def start(folder: Path, total: int, **changes: str) -> subprocess.Popen[str]:
    """Two ranks under `coxless run`."""
    script = code(0)
    for old, new in {"steps(200)": f"steps({total})", **changes}.items():
        assert old in script
        script = script.replace(old, new)
    (folder / "train.py").write_text(f"import os\n{script}")
    return subprocess.Popen(
        [sys.executable, "-m", "coxless", "run", "--ranks", "2", "--grace", "60", "train.py"],
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def end(job: subprocess.Popen[str], code: int) -> str:
    told, _ = job.communicate(timeout=240)
    assert job.returncode == code, told
    return told


def await_checkpoint(folder: Path, job: subprocess.Popen[str], position: int) -> None:
    while max(positions(folder / "checkpoints"), default=0) < position:
        assert job.poll() is None, job.communicate()[0]
        time.sleep(0.01)


def undisturbed(store: Any, total: int) -> torch.nn.Module:
    """What two ranks train that do the same as the script."""
    x = torch.randn(1000, 8, generator=torch.Generator().manual_seed(0))
    y = x.sum(dim=1, keepdim=True)
    harbour = Harbour(store, 2)
    torch.manual_seed(0)
    models = [torch.nn.Linear(8, 1), torch.nn.Linear(8, 1)]
    models[1].load_state_dict(models[0].state_dict())

    def rank(number: int) -> torch.nn.Module:
        model = models[number]
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        for step in DataParallel(Crew(harbour, number), model, optimizer, timeout=TIMEOUT).steps(total):
            rows = step.shard(batch_at(step.position, samples=len(x), batch_size=64))
            torch.nn.functional.mse_loss(model(x[rows]), y[rows]).backward()
        return model

    return together([partial(rank, 0), partial(rank, 1)])[0]


@pytest.mark.long
def test_a_job_that_is_killed_as_a_whole_goes_on_to_the_bits_of_one_that_was_not(
    loopback: None, store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    killed = start(tmp_path, ENDLESS)
    await_checkpoint(tmp_path, killed, 100)
    killed.kill()  # the store and the ranks die with it
    killed.communicate()
    reached = positions(tmp_path / "checkpoints")[-1]
    told = end(start(tmp_path, reached + 75), 0)
    first = -(-reached // 50) * 50  # the script tells every fiftieth position
    assert f"[rank 0] {first} " in told
    assert f"[rank 0] {first - 50} " not in told
    expected = undisturbed(store, reached + 75)
    names = {"torch": torch, "model": torch.nn.Linear(8, 1)}
    monkeypatch.chdir(tmp_path)
    exec(code(1), names)
    assert all(map(torch.equal, names["model"].parameters(), expected.parameters(), strict=True))


@pytest.mark.long
def test_the_script_of_the_page_survives_a_kill_and_saves_its_state_when_the_job_is_stopped(tmp_path: Path) -> None:
    stopped = start(tmp_path, ENDLESS, **{"\n        rows =": KILL})
    await_checkpoint(tmp_path, stopped, 200)
    stopped.terminate()
    told = end(stopped, 143)
    assert "rank 1 was killed" in told or "rank 1 ended by" in told or "SIGKILL" in told, told
    left = set(re.findall(r"SIGTERM: this rank leaves at position (\d+)", told))
    assert positions(tmp_path / "checkpoints")[-1] in map(int, left)

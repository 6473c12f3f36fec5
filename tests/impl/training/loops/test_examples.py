"""The examples of loops: after the kill of a rank they end with the weights of one process that nothing happened to."""

import re
import runpy
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import coxless
from coxless.training import pack
from coxless.training.reports import Totals

pytestmark = [
    pytest.mark.processes,
    pytest.mark.usefixtures("quick_processes"),
    pytest.mark.timeout(700),  # many processes train, on a busy machine slowly
]

ROOT = Path(__file__).parents[4]
LOOPS = ROOT / "examples" / "loops"
RANK = Path(__file__).with_name("rank_of_examples.py")
TOLERANCE = {
    "accumulate_and_clip": 1e-4,
    "errors": 1e-4,
    "mixed_precision": 1e-2,
    "several_models": 1e-3,
    "smaller_gradients": 1e-2,
}


def run(*command: str) -> subprocess.CompletedProcess[str]:
    """Two ranks under the supervisor."""
    command = (sys.executable, "-m", "coxless", "run", "--ranks", "2", *command)
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600, check=False)


def alone(script: Path, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """What the script trains in this process, as the only rank."""
    store = f"file://{folder / script.stem}.alone"
    monkeypatch.setattr(coxless, "join_from_env", lambda **options: coxless.join(store, rank=0, world_size=1))
    return runpy.run_path(str(script), run_name="__main__")["trainer"].state_dict()


def check_through_a_kill(tolerances: dict[str, float], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of these examples ends with the state, and the reported means, of one process with the whole batch."""
    scripts = [LOOPS / f"{name}.py" for name in tolerances]
    done = run("--restarts", str(len(scripts)), "--backoff", "0", str(RANK), str(tmp_path), *map(str, scripts))
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr.count("rank 1 ended by SIGKILL") == len(scripts), done.stderr
    for script, tolerance in zip(scripts, tolerances.values(), strict=True):
        wanted = alone(script, tmp_path, monkeypatch)
        for rank in (0, 1):
            state = torch.load(tmp_path / f"{script.stem}.{rank}")
            assert state["position"] == wanted["position"] > 0
            for mine, other in zip(pack(state)[1], pack(wanted)[1], strict=True):
                assert torch.allclose(mine, other, rtol=tolerance, atol=tolerance), script
            assert means_in(state) == pytest.approx(means_in(wanted), rel=tolerance, abs=tolerance), script


def means_in(state: Any) -> dict[str, float]:
    return {key: Totals(*each).mean for key, each in state["reported"].items()}


@pytest.mark.long
@pytest.mark.usefixtures("loopback")
def test_the_examples_survive_a_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_through_a_kill(TOLERANCE, tmp_path, monkeypatch)


@pytest.mark.usefixtures("loopback")
def test_the_contrastive_loss_survives_a_kill_between_two_all_gathers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_through_a_kill({"contrastive": 1e-5}, tmp_path, monkeypatch)


@pytest.mark.long
def test_the_whole_loop_goes_on_after_the_death_of_all_ranks(tmp_path: Path) -> None:
    script, folder = [str(LOOPS / "whole_loop.py")], ["--checkpoint", str(tmp_path)]
    killed = run("--restarts", "0", *script, *folder, "--kill", "79")
    assert killed.returncode != 0
    assert "epoch 2: " in killed.stdout
    assert sorted(path.name for path in tmp_path.glob("position-*"))[-1] >= "position-000000060.pt"
    again = run(*script, *folder)
    assert again.returncode == 0, again.stdout + again.stderr
    assert "epoch 0: " not in again.stdout
    right = [int(count) for count in re.findall(r"epoch \d+: (\d+) of 360 right", again.stdout)]
    assert right[-1] > 320
    assert again.stdout.count("updates") == 2

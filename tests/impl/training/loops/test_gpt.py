"""The GPT example through two kills, against plain torch in one process. They share only the model and the data."""

import copy
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from examples.loops.gpt import BATCH, DECAY, GPT, PAD, RATE, read
from torch import Tensor

from tests.impl.training.loops.rank_of_gpt import KILLED_AT

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("quick_processes", "loopback")]

ROOT = Path(__file__).parents[4]
SCRIPT = ROOT / "examples" / "loops" / "gpt.py"
RANK = Path(__file__).with_name("rank_of_gpt.py")
UPDATES, EVERY = 12, 4
ROUNDING = 1e-4

Trained = dict[str, dict[Any, Any]]
"""The "weights" and the "ema" by name, and the "losses" and the "validation" losses by the number of updates."""


def loss_per_token(model: GPT, lines: Tensor) -> Tensor:
    targets = lines[:, 1:]
    return -model(lines[:, :-1]).log_softmax(2).gather(2, targets[..., None])[targets != PAD].mean()


def plain_torch() -> Trained:
    lines, held_out = read()
    torch.manual_seed(0)
    model = GPT()
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    losses, validation = {}, {}
    for position in range(UPDATES):
        rows = torch.randint(len(lines), (BATCH,), generator=torch.Generator().manual_seed(position))
        optimizer.zero_grad()
        loss = loss_per_token(model, lines[rows])
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        losses[position + 1] = loss.item()
        if position == 0:
            ema = copy.deepcopy(model).requires_grad_(False)
        for average, weight in zip(ema.parameters(), model.parameters(), strict=True):
            average.lerp_(weight.detach(), 1 - DECAY)
        if (position + 1) % EVERY == 0:
            validation[position + 1] = loss_per_token(ema, held_out).item()
    return {"weights": model.state_dict(), "ema": ema.state_dict(), "losses": losses, "validation": validation}


def distances_through_two_kills(script: Path, folder: Path) -> dict[str, float]:
    """Runs the script on three ranks. Returns the largest difference from `plain_torch` in each part of `Trained`."""
    # With two ranks or more, the last survivor is still in the validation when rank 2 returns.
    flags = ["--ranks", "3", "--min-ranks", "2", "--restarts", "1", "--backoff", "0"]
    arguments = [RANK, folder, script, "--updates", UPDATES, "--validate-every", EVERY]
    command = [sys.executable, "-m", "coxless", "run", *flags, *map(str, arguments)]
    environment = os.environ | {"TMPDIR": str(folder)}  # a job that has lost a rank leaves a rescue folder
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=240, check=False)
    for told in ("rank 0 will not be restarted", "rank 2 ended by SIGKILL", "rank 1 finished", "rank 2 finished"):
        assert told in done.stderr, done.stdout + done.stderr
    results = [torch.load(folder / f"result.{rank}") for rank in (1, 2)]
    assert "shared" in results[0]["in_validations"][KILLED_AT], "no state was sent while the EMA was swapped in"

    # Lists, since a repeated step logs its line again.
    found: dict[str, list[tuple[Any, Any]]] = {
        "losses": [(int(n), float(loss)) for n, loss in re.findall(r"(\d+) updates: loss ([^,\s]+)", done.stdout)],
        "validation": [(int(n), float(loss)) for n, loss in re.findall(r"(\d+) updates.*tion loss (.+)", done.stdout)],
        "weights": [each for result in results for each in result["state"]["model"].items()],
        "ema": [
            (name.removeprefix("module."), tensor)
            for result in results
            for name, tensor in result["state"]["registered"]["ema"].items()
            if name != "n_averaged"
        ],
    }
    distances = {}
    for part, wanted in plain_torch().items():
        assert dict(found[part]).keys() == wanted.keys(), done.stdout
        differences = [torch.as_tensor(value - wanted[key]).flatten() for key, value in found[part]]
        distances[part] = torch.cat(differences).abs().max().item()
    return distances


def test_with_one_rank_lost_and_one_killed_in_a_validation_the_gpt_trains_as_plain_torch(tmp_path: Path) -> None:
    distances = distances_through_two_kills(SCRIPT, tmp_path)
    assert all(distance < ROUNDING for distance in distances.values()), distances


@pytest.mark.long
def test_without_the_weights_of_its_micro_batches_the_gpt_is_refused(tmp_path: Path) -> None:
    script = tmp_path / "gpt.py"
    script.write_text(SCRIPT.read_text(encoding="utf-8").replace(", weight=tokens_in", ""), encoding="utf-8")
    command = [sys.executable, "-m", "coxless", "run", "--ranks", "1", script, "--updates", "2"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode
    assert "position 0: the loss is a mean with ignored targets" in done.stderr

"""`coxless run --standby` with torch."""

import json
import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.long]

SCRIPT = """
import json, os, sys, time
ahead = "torch._dynamo" in sys.modules
import coxless, numpy.random, torch
from coxless.training import DataParallel

rank, life = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
draws = [numpy.random.rand(), torch.rand(2).sum().item()]
ones = torch.ones(400, 400)
assert (ones @ ones).mean() == 400 == (ones.numpy() @ ones.numpy()).mean()  # pools of threads work after the fork
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.AdamW(model.parameters())
with coxless.join_from_env(min_ranks=2) as crew:
    steps = DataParallel(crew, model, optimizer).steps(6)
    for step in steps:
        if rank == 1 and life < 2 and step.position == 2 + 2 * life:
            while '"standby_' not in open("events").read():
                time.sleep(0.05)
            print(json.dumps({"ahead": ahead, "draws": draws}))
            os.kill(os.getpid(), 9)
        model(torch.ones(2)).square().sum().backward()
print(json.dumps({"ahead": ahead, "draws": draws, "weights": model.weight.tolist()}))
"""


def test_a_rank_returns_twice_with_the_lazy_imports_of_torch_done_and_with_fresh_seeds(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    words = ["-m", "coxless", "run", "-n", "2", "--standby", "--events", "events", "train.py"]
    environment = os.environ | {"OMP_NUM_THREADS": "2"}
    done = subprocess.run(
        [sys.executable, *words],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    (survivor,), lives = (
        [json.loads(line[9:]) for line in done.stdout.splitlines() if line.startswith(f"[rank {rank}]")]
        for rank in (0, 1)
    )
    assert [each["ahead"] for each in lives] == [False, True, True]
    assert len({draw for each in lives for draw in each["draws"]}) == 6
    assert lives[-1]["weights"] == survivor["weights"]
    assert done.stderr.count("rank 1 is marked dead") == done.stderr.count("restarted: from the standby") == 2
    assert "without" not in next(line for line in done.stderr.splitlines() if "the standby is ready" in line)

"""What `python -m examples.finetune` claims and draws. The demo itself needs a download, and is not run here."""

from dataclasses import replace

import pytest
from examples.finetune.demo import compared
from examples.finetune.history import History, Kill
from examples.finetune.picture import draw
from examples.text.job import Job

LOG = [{"step": 0, "eval_loss": 3.9}, {"step": 1, "loss": 4.0}, {"step": 2, "loss": 3.8}, {"step": 2, "eval_loss": 3.7}]
USUAL = History({1: 1.0, 2: 2.0}, {}, LOG, "checkpoint-2", [0.5, -0.25])
KILLED = replace(USUAL, updates={1: 1.0, 2: 9.0}, kills={Kill(0, 1, "loss", "training"): 1.1})


@pytest.mark.parametrize(
    ("change", "denied"),
    [
        ({}, []),
        ({"kills": {}}, ["1 ranks were killed"]),
        ({"log": [*LOG, LOG[-1]]}, ["the logs have the same 4 lines, up to rounding"]),
        ({"log": [*LOG[:3], {"step": 2, "eval_loss": 3.71}]}, ["the logs have the same 4 lines, up to rounding"]),
        ({"repeated": 1}, ["the survivors went on, and no update was logged twice"]),
        ({"best": "checkpoint-1"}, ["both loaded checkpoint-2 as the best model"]),
        ({"adapter": [0.5, -0.251]}, ["the final adapters are the same, up to rounding"]),
        ({"adapter": [0.500001, -0.25]}, []),
    ],
)
def test_each_difference_denies_its_claim(change, denied):
    assert [claim for claim, holds in compared(USUAL, replace(KILLED, **change), 1).items() if not holds] == denied


@pytest.mark.slow
def test_the_picture_names_each_kill(tmp_path):
    pytest.importorskip("matplotlib", reason="matplotlib is not installed")
    draw(USUAL, KILLED, "a model", tmp_path / "picture.svg")
    assert "rank 0 killed" in (tmp_path / "picture.svg").read_text()


TRACKED = """
import os, time, coxless, torch
torch.distributed.init_process_group("gloo")
for step in coxless.track(torch.nn.Linear(1, 1)).range(10_000):
    print("step", step, "in", os.getpid(), flush=True)
    time.sleep(0.01)
"""


@pytest.mark.processes
def test_the_demo_finds_the_process_of_a_rank_in_a_job_with_savepoints(tmp_path):
    (script := tmp_path / "train.py").write_text(TRACKED)
    with Job(["--ranks", "1", "--savepoints", str(script)], recording=tmp_path / "recording", limit=60) as job:
        pid = next(int(line.split()[-1]) for line in job.lines() if "step 10 in" in line)
        assert job.processes()["rank 0"] == pid

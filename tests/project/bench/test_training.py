"""The benchmark of DataParallel runs, and tells a median step from a mean one."""

import subprocess
import sys

import pytest
from bench.publish import column, lacks
from bench.training import times
from docs.generate import ROOT


def test_a_stall_of_ddp_counts_in_the_mean_step_and_not_in_the_median():
    turns = {"DDP": [[0.001, 0.001, 0.010], [0.002, 0.002, 0.020]], "ours": [[0.002] * 3, [0.004] * 3]}
    assert dict(zip(times.titles(["ours"]), times.cells(turns), strict=True)) == {
        "DDP, median ms": "1.50",
        "DDP, mean ms": "6.00",
        "ours / DDP, median step": "2.00 (2.00 to 2.00)",
        "ours / DDP, mean step": "0.50 (0.50 to 0.50)",
    }


@pytest.mark.long
@pytest.mark.processes
def test_jobs_and_blocks_are_measured_beside_ddp(tmp_path):
    options = ["--pairs=1", "--steps=20", "--blocks=1", "--seconds=0.01", "--models=26 thousand", f"--out={tmp_path}"]
    subprocess.run([sys.executable, "-m", "bench.training", *options], cwd=ROOT, check=True)  # it forks its ranks
    result = (tmp_path / "training.md").read_text()
    assert lacks(result) == []
    assert len(column(result, "coxless / DDP, median")) == 1
    assert len(peaks := column(result, "coxless / DDP, peak memory")) == 2 and min(peaks) > 0

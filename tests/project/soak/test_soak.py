"""A soak of one minute: ranks, store and connections are killed, stopped and cut, and no property is violated."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from bench.soak.schedule import Fault, Schedule

from tests.project.tiers import QUICK_START

ROOT = Path(__file__).resolve().parents[3]


def soak(tmp_path, *options):
    """The table of a soak that has found no violation."""
    command = [sys.executable, "-m", "bench.soak", *options, "--folder", tmp_path / "run", "--json", "--shrink", "0"]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | QUICK_START, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    told = json.loads(done.stdout)
    assert told["violations"] == {}
    return told["table"]


@pytest.mark.long
@pytest.mark.processes
def test_a_minute_of_faults_breaks_no_promise(tmp_path: Path) -> None:
    table = soak(tmp_path, "--minutes", "0.8", "--seed", "7")
    assert int(table["committed"]) > 50
    assert int(table["SIGKILL of a rank"].split()[0]) >= 3


@pytest.mark.long
@pytest.mark.processes
def test_a_rank_whose_transfers_keep_failing_is_evicted_and_ends_with_the_others(tmp_path):
    # With this seed the second process of rank 0 cuts every transfer to it.
    Schedule(seed=7, minutes=0.01, faults=(Fault(0.0, "kill", 0, 0.0, "marked"),)).write(tmp_path / "schedule.json")
    table = soak(tmp_path, "--schedule", tmp_path / "schedule.json")
    assert int(table["evictions"]) >= 1
    output = (tmp_path / "run" / "output.txt").read_text()
    assert re.search(r"rank 0 is dropped: .*the soak has cut this connection\. Iteration \d+ has ranks 1, 2, 3", output)
    assert "rank 0 is in quarantine" in output

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.long]


def goodput(*arguments):
    command = [sys.executable, "-m", "bench.goodput", *map(str, arguments)]
    return subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=280)


def test_coxless_and_torchrun_train_through_a_kill_and_the_report_can_be_made_again(tmp_path):
    systems = ["--system=coxless_cold", "--system=torchrun", "--system=torchft", "--torchft", tmp_path / "none"]
    tiny = ["--width=16", "--sample-seconds=0.003", "--kills=1", "--gap=0.5", "--calm=1"]
    done = goodput(*systems, *tiny, "--out", tmp_path)
    if "no network namespace" in done.stderr:
        pytest.skip("this user may not make a network namespace")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "pip install torchft" in done.stderr
    results = json.loads((tmp_path / "goodput.json").read_text())
    assert (list(results["systems"]), list(results["missing"])) == (["coxless_cold", "torchrun"], ["torchft"])
    assert results["complaints"] == {}
    processes = {key: {report["pid"] for report in record["reports"]} for key, record in results["records"].items()}
    assert {key: len(pids) for key, pids in processes.items()} == {"ddp": 3, "coxless_cold": 4, "torchrun": 6}

    assert goodput("--redo", tmp_path / "goodput.json", "--out", tmp_path / "again").returncode == 0
    for name in ("goodput.md", "goodput.svg"):
        assert (tmp_path / "again" / name).read_text() == (tmp_path / name).read_text()

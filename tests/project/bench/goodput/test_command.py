import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.long]


def goodput(*arguments):
    command = [sys.executable, "-m", "bench.goodput", *map(str, arguments)]
    return subprocess.run(command, cwd=Path(__file__).parents[4], capture_output=True, text=True, timeout=280)


def test_systems_train_through_kills_and_a_second_run_measures_only_what_is_not_done(tmp_path):
    systems = ["--system=track_cold", "--system=async_save", "--system=torchft", "--torchft", tmp_path / "none"]
    options = ["--smoke", "--setting=stress", *systems, "--out", tmp_path]
    done = goodput(*options)
    if "no network namespace" in done.stderr:
        pytest.skip("no network namespace can be made here (root?)")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "torchft is not installed" in done.stderr
    cells = json.loads((tmp_path / "goodput.json").read_text())["cells"]
    assert [(cell["system"], cell["failures"]) for cell in cells] == [("async_save", []), ("track_cold", [])]

    for path in (tmp_path / "goodput-cells").glob("*.json"):
        record = json.loads(path.read_text())
        commits = [report for report in record["reports"] if report["what"] == "committed"]
        assert len({commit["pid"] for commit in commits}) == 6
        assert sum(commit["position"] == 1 for commit in commits) == 3, "it has not resumed"
        first = [commit for commit in commits if commit["position"] == 1]
        mean = sum(commit["loss"] for commit in first) / 3
        assert [commit["mean_loss"] for commit in first] == pytest.approx([mean] * 3)
        # As on a quiet machine, which that of the tests is not.
        kills = [kill | {"overdue": False} for kill in record["kills"]]
        path.write_text(json.dumps(record | {"foreign_load": 0, "reference": record["reference"][:1], "kills": kills}))
    again = goodput(*options)
    assert again.returncode == 0 and "stress, " not in again.stderr
    assert "| coxless, cold restarts |" in again.stdout and "async_save" in (tmp_path / "goodput.svg").read_text()

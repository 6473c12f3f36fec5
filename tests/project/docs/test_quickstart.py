"""examples/quickstart.py survives a SIGKILL."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.project.docs.wheel import activated, install

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/scripts.md"
LOSS = re.compile(r"epoch (\d): loss (\S+)")


def test_the_manual_shows_the_script_as_it_is():
    script = (ROOT / "examples/quickstart.py").read_text(encoding="utf-8")
    assert f"```python\n{script}```" in PAGE.read_text(encoding="utf-8")


def test_the_readme_shows_the_lines_that_the_script_has_for_coxless():
    script = (ROOT / "examples/quickstart.py").read_text(encoding="utf-8")
    added = re.findall(r"^(.*)  # (?:added|was: .*)$", script, re.MULTILINE)
    assert re.findall(r"^\+(.*)", (ROOT / "README.md").read_text(encoding="utf-8"), re.MULTILINE) == added


@pytest.mark.long
@pytest.mark.processes
def test_from_a_plain_wheel_the_quickstart_survives_a_kill_with_the_losses_that_the_manual_shows(tmp_path) -> None:
    script = (ROOT / "examples/quickstart.py").read_text(encoding="utf-8")
    until_killed = 'sleep(120 * (epoch == 4 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"))'
    (empty := tmp_path / "empty").mkdir()
    (empty / "train.py").write_text(script.replace("sleep(0.2)", until_killed), encoding="utf-8")
    command = ["coxless", "run", "--ranks", "2", "--savepoint-every", "25", "train.py"]
    environment = activated(install(tmp_path, ""))
    processes, told = [], ""
    with subprocess.Popen(
        command, cwd=empty, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as run:
        assert run.stdout is not None
        for line in run.stdout:
            told += line
            processes += re.findall(r"\[rank 1\] this is process (\d+)", line)
            if "epoch 3:" in line and len(processes) == 1:
                os.kill(int(processes[0]), signal.SIGKILL)
    assert run.returncode == 0, told
    assert len(set(processes)) == 2, "rank 1 came back"
    assert "the resume at step 25 is exact" in told, told
    losses = dict(LOSS.findall(told))
    assert len(losses) == 10
    shown = LOSS.findall(PAGE.read_text(encoding="utf-8"))
    assert shown
    for epoch, loss in shown:  # another processor may round differently
        assert float(losses[epoch]) == pytest.approx(float(loss), rel=1e-4)

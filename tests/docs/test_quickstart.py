"""examples/quickstart.py survives a SIGKILL."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def test_the_tutorial_shows_the_script_as_it_is():
    script = (ROOT / "examples/quickstart.py").read_text(encoding="utf-8")
    assert f"```python\n{script}```" in (ROOT / "docs/start/tutorial.md").read_text(encoding="utf-8")


@pytest.mark.long
@pytest.mark.processes
def test_the_quickstart_survives_the_kill_of_a_rank() -> None:
    command = [sys.executable, "-m", "coxless", "run", "--ranks", "3", "examples/quickstart.py"]
    environment = {**os.environ, "PYTHONUNBUFFERED": "1"}
    killed, told = None, ""
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        for line in run.stdout:
            told += line
            found = re.match(r"\[rank 1\] update 50 .* process (\d+)", line)
            if found and killed is None:
                killed = int(found[1])
                os.kill(killed, signal.SIGKILL)
    assert run.returncode == 0, told
    assert "by ranks [0, 2]" in told, "the others went on meanwhile"
    assert told.count("trained 600 updates") == 3
    assert {int(each) for each in re.findall(r"\[rank 1\] update .* process (\d+)", told)} - {killed}, (
        "rank 1 came back"
    )

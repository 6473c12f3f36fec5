"""Whole jobs of two ranks in turns, started as a user starts them."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import click

from bench.training import script, times
from coxless.launcher.torch_environment import MALLOC

LAUNCHERS = {"DDP": ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"], "coxless": ["coxless", "run"]}
COLUMNS = ("parameters", "ranks", *times.titles(["coxless"]))


def steps_of(method: str, steps: int) -> list[float]:
    """The seconds of each step of one job."""
    with tempfile.TemporaryDirectory(prefix="coxless-bench-") as folder:
        file = Path(folder, "steps")
        command = [sys.executable, "-m", *LAUNCHERS[method], "--nproc-per-node=2", script.__file__]
        command += [method, str(times.WARM_UP + steps + 1), str(file)]
        environment = {name: value for name, value in os.environ.items() if name not in MALLOC} | {"TMPDIR": folder}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=600)
        if done.returncode:
            raise click.ClickException(f"a job has failed:\n{done.stderr[-6000:]}")
        seconds: list[float] = json.loads(file.read_text())
    return seconds[times.WARM_UP :]


def compare(pairs: int, steps: int) -> list[object]:
    """The row of the table."""
    turns: dict[str, list[list[float]]] = {method: [] for method in LAUNCHERS}
    for pair in range(pairs):
        for method in LAUNCHERS if pair % 2 else reversed(LAUNCHERS):
            turns[method].append(steps_of(method, steps))
    return ["26 thousand", 2, *times.cells(turns)]

"""Runs a stored program under `coxless run`, as a user would, and compares what it gives."""

import json
import re
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from coxless.stores.server import start_server
from tests.releases import unpack

RANKS = 2
CHECKPOINTS = "checkpoints"
TOLERANCE = 5e-4
"""Kernels for another CPU changed a number by at most 3e-5. An update at the lowest learning rate is about 4e-3."""

Result = list[dict[str, Any]]
"""For each rank: the `losses` of the updates that it has made, and its `final` weights and values."""


def scripts(release: Path) -> list[Path]:
    """The programs of a release. test_distributed.py has the one that needs a port."""
    return sorted(path for path in release.glob("programs/*.py") if path.stem not in ("common", "ported_ddp"))


def result_of(script: Path) -> Path:
    return script.parents[1] / "results" / f"{script.stem}.json"


def checkpoint_of(script: Path) -> Path:
    return script.parents[1] / "results" / f"{script.stem}.tar.xz"


def has_savepoints(script: Path) -> bool:
    return script.stem not in ("bare_crew", "data_parallel")


def upgraded(source: str) -> str:
    """The program after the step of docs/upgrade.md for the decorator."""
    return re.sub(r"^@(coxless\.)?elastic.*\n|, elastic$", "", source, flags=re.M)


def copy_programs(source: Path, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for file in source.glob("*.py"):
        (folder / file.name).write_text(upgraded(file.read_text()))


def launch(script: Path, folder: Path, environment: Mapping[str, str] | None, *flags: str, code: int = 0) -> None:
    """Run a copy of the script in `folder`, and expect this exit code of each launcher."""
    copy_programs(script.parent, folder)
    command = [sys.executable, "-m", "coxless", "run", "--restarts=0", "--checkpoint", CHECKPOINTS, *flags]
    command += ["--savepoints"] * has_savepoints(script)
    command += ["--state=explicit"] * (script.stem == "savepoints_explicit")
    with ExitStack() as stack:
        placements = [f"--ranks={RANKS}"]
        if script.stem == "savepoints_machines":
            job = f"--store={stack.enter_context(start_server()).address} --run-id={folder.name} --nnodes={RANKS}"
            placements = [f"{job} --nproc-per-node=1 --node-rank={node}" for node in range(RANKS)]
        log, launchers = stack.enter_context((folder / "log").open("a")), []
        for placement in placements:
            words = [*command, *placement.split(), script.name]
            launchers.append(subprocess.Popen(words, cwd=folder, env=environment, stdout=log, stderr=log))
            stack.callback(launchers[-1].kill)
        assert {each.wait(280) for each in launchers} == {code}, (folder / "log").read_text()


def run(script: Path, folder: Path, environment: Mapping[str, str] | None = None, resume: Path | None = None) -> Result:
    """Run a copy of the script in `folder`, from its beginning or from the checkpoint in the archive `resume`."""
    if resume:
        unpack(resume, folder)
    launch(script, folder, environment)
    return [
        {
            "losses": [float(line) for line in (folder / f"losses{rank}.txt").read_text().split()],
            "final": json.loads((folder / f"final{rank}.json").read_text()),
        }
        for rank in range(RANKS)
    ]


def last_updates(whole: Result, count: int) -> Result:
    """What a run gives that makes only the last updates of `whole`."""
    return [rank | {"losses": rank["losses"][-count:]} for rank in whole]


def after(checkpoint: Path) -> Result:
    """What the release that wrote this archive gave, from its checkpoint on."""
    stored = json.loads(checkpoint.with_suffix("").with_suffix(".json").read_text())
    left = stored["updates after the checkpoint"]
    assert 0 < left < len(stored["whole"][0]["losses"])
    return last_updates(stored["whole"], left)


def assert_same(result: Result, expected: Result) -> None:
    """The number of updates is compared exactly, since each has a loss."""
    torch.testing.assert_close(result, expected, rtol=TOLERANCE, atol=TOLERANCE)

"""`examples/port`: an ordinary DDP script, and the same on coxless."""

from __future__ import annotations

import ast
import difflib
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

ROOT = Path(__file__).parents[3]
DDP, PORTED = ROOT / "examples/port/ddp.py", ROOT / "examples/port/with_coxless.py"
PAGE = ROOT / "docs/upgrade.md"
UPDATES = 132


def code_of(script: Path) -> list[str]:
    """The lines of a script without imports, comments, empty lines and the docstring at its top."""
    text = script.read_text()
    left_out: set[int] = set()
    for node in ast.parse(text).body:
        if isinstance(node, ast.Import | ast.ImportFrom | ast.Expr):
            left_out |= set(range(node.lineno, (node.end_lineno or node.lineno) + 1))
    lines = enumerate(text.splitlines(), start=1)
    return [line for number, line in lines if number not in left_out and line.partition("#")[0].strip()]


def changes() -> list[tuple[list[str], list[str]]]:
    """Lines that differ: those of the DDP script, and those that take their place."""
    before, after = code_of(DDP), code_of(PORTED)
    matcher = difflib.SequenceMatcher(None, before, after, autojunk=False)
    return [(before[a:b], after[c:d]) for kind, a, b, c, d in matcher.get_opcodes() if kind != "equal"]


def test_the_port_changes_four_lines_beside_imports() -> None:
    assert sum(max(len(old), len(new)) for old, new in changes()) == 4


def test_the_page_shows_the_whole_difference() -> None:
    """It shows the way back, to the script on torch's own classes."""
    (shown,) = re.findall(r"```diff\n(.*?)```", PAGE.read_text(), re.DOTALL)
    imports, _, code = shown.partition("\n\n")
    assert code.splitlines() == [
        f"{sign}{line}" for old, new in changes() for sign, lines in (("-", new), ("+", old)) for line in lines
    ]
    for sign, script, other in (("+", DDP, PORTED), ("-", PORTED, DDP)):
        only = set(imports_of(script)) - set(imports_of(other))
        assert {line[1:] for line in imports.splitlines() if line[0] == sign} == only


def imports_of(script: Path) -> list[str]:
    tree = ast.parse(script.read_text())
    return [ast.unparse(node) for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]


def run(folder: Path, *command: str, code: int = 0) -> str:
    """What the processes print. code: with which the command ends."""
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
    environment.pop("COXLESS_RUN_ID", None)
    done = subprocess.run(
        [sys.executable, "-m", *command],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


def results(told: str) -> list[str]:
    return re.findall(r"epoch \d+: loss .*", told)


BOTH = """
import os, runpy, sys
import torch.distributed as dist

# DDP's group stays to the end. If torch's reducer drops the last reference, Gloo's destructor joins its threads with
# the GIL held, and deadlocks with one that needs the GIL to free a tensor. See docs/operate.md.
kept, destroy = [], dist.destroy_process_group
dist.destroy_process_group = lambda: (kept.append(dist.group.WORLD), destroy())
for name, script in zip("ab", sys.argv[1:]):
    os.makedirs(name, exist_ok=True)
    os.chdir(name)
    runpy.run_path(script, run_name="__main__")
    os.chdir("..")
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_port_learns_what_the_ddp_script_learns(tmp_path: Path) -> None:
    """Under torchrun, one after the other in the same processes."""
    (tmp_path / "both.py").write_text(BOTH)
    told = run(
        tmp_path,
        "torch.distributed.run",
        "--standalone",
        "--local-addr=127.0.0.1",
        "--nproc-per-node=2",
        "both.py",
        str(DDP),
        str(PORTED),
    )
    losses = results(told)
    assert len(losses) == 12
    assert losses[:6] == losses[6:]
    by_ddp, ported = (torch.load(tmp_path / name / "checkpoint.pt") for name in "ab")
    assert by_ddp["scheduler"] == ported["scheduler"]
    for name, value in by_ddp["model"].items():
        torch.testing.assert_close(ported["model"][name], value, msg=name)


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_port_goes_on_through_three_kills(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    """Under `coxless run`, on an etcd where there is one."""
    from coxless_traces.testkit.local_etcd import find_etcd

    store = ["--store", request.getfixturevalue("new_run")()] if find_etcd() else []
    scripts = [str(Path(__file__).parent / "dying.py"), str(PORTED)]
    # The rank that dies for the third time stays dead.
    told = run(tmp_path, "coxless", "run", "--ranks=2", "--restarts=2", *store, *scripts, code=1)
    assert len(list(tmp_path.glob("death-*"))) == 3
    known = results(told)
    assert "nan" not in "".join(known)
    assert [line.split(":")[0] for line in known] == [f"epoch {number}" for number in range(6)]
    assert float(re.findall(r"([\d.]+)% right", known[-1])[0]) > 94
    saved: dict[str, Any] = torch.load(tmp_path / "checkpoint.pt")
    assert saved["scheduler"]["last_epoch"] == UPDATES
    assert {float(kept["step"]) for kept in saved["optimizer"]["state"].values()} == {UPDATES}

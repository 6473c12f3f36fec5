"""Runs the tests with another interpreter, and so another torch, and records the counts in versions.md.

    python -m tests.project.tiers.versions ../new/bin/python               the tests of the gate
    python -m tests.project.tiers.versions ../old/bin/python --training    only those of training
    python -m tests.project.tiers.versions ../old/bin/python --savepoints  those of savepoints, the long ones too

The interpreter needs this checkout, installed as in the Makefile but without the pins of torch and sympy. A run
replaces the row of the same torch, Python and tests, and the other rows stay. The exit code is that of pytest.
"""

import argparse
import datetime
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree

from bench import HARDWARE, machine

from coxless_traces.provenance import commit

ROOT = Path(__file__).resolve().parents[3]
PYTEST = ("-m", "pytest", "-n", "3", "--dist", "worksteal", "-r", "fE", "-m", "not long")
"""Both tiers of the gate."""
TRAINING = ("tests/impl/training",)
_APART = (
    "adapters",
    "inferred_state",
    "launcher",
    "stacks",
    *(f"rank/{each}" for each in ("ddp", "explicit", "loading", "tracked")),
)
SAVEPOINTS = (
    "tests/impl/savepoints",
    *(f"--ignore=tests/impl/savepoints/{each}" for each in _APART),
    "-m",
    "",
    "--timeout",
    "900",
)
HEAD = (
    "| torch | Python | tests | passed | failed | skipped | commit | date |",
    "|---|---|---|---:|---:|---:|---|---|",
)
_DESCRIBE = """
import importlib.metadata, importlib.util, platform
print(importlib.metadata.version("torch"), platform.python_version(), importlib.util.find_spec("coxless").origin)
"""


def counted(junit: str) -> tuple[int, int, int]:
    """The tests that passed, failed and were skipped. An error, also of a fixture or of an import, is a failure."""
    counts: Counter[str] = Counter()
    for case in ElementTree.fromstring(junit).iter("testcase"):
        tags = {child.tag for child in case}
        counts["failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"] += 1
    return counts["passed"], counts["failed"], counts["skipped"]


def updated(text: str, cells: Sequence[object], hardware: str) -> str:
    """The report with this row. Its first line describes only this run, and each row has its own date."""
    old = [line for line in text.splitlines() if line.startswith("|") and line not in HEAD]
    rows = {tuple(line.strip("| ").split(" | ")[:3]): line for line in old}
    rows[tuple(map(str, cells[:3]))] = f"| {' | '.join(map(str, cells))} |"
    newest_first = sorted(rows, key=lambda key: ([int(part) for part in key[0].split(".")[:2]], key), reverse=True)
    first = f"Last measured on {cells[-1]} with `python -m tests.project.tiers.versions PYTHON` on {hardware}."
    return "\n".join([first, "", *HEAD, *(rows[key] for key in newest_first)]) + "\n"


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.project.tiers.versions",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("python", type=Path, help="the interpreter of a virtual environment")
    part = parser.add_mutually_exclusive_group()
    part.add_argument("--training", action="store_true", help=f"only {' and '.join(TRAINING)}")
    part.add_argument("--savepoints", action="store_true", help=f"only {SAVEPOINTS[0]}, with its long tests")
    parser.add_argument("--out", type=Path, default=Path("out/bench"), metavar="FOLDER", help="(out/bench)")
    given = parser.parse_args(arguments)
    python = given.python.absolute()  # not resolved: the link is what makes it a virtual environment
    try:
        said = subprocess.check_output([python, "-c", _DESCRIBE], text=True, cwd=ROOT)
    except OSError, subprocess.CalledProcessError:
        parser.error(f"{python} is no Python with torch and coxless")
    torch, version, library = said.strip().split(" ", 2)
    if not Path(library).resolve().is_relative_to(ROOT):
        parser.error(f"{python} imports {library}: run {python} -m pip install --no-deps --editable {ROOT}")
    tests, chosen = "the gate, without linters and docs", tuple[str, ...]()
    if given.training:
        tests, chosen = "the gate, training only (`--training`)", TRAINING
    elif given.savepoints:
        tests, chosen = "savepoints, with the long tests (`--savepoints`)", SAVEPOINTS
    environment = os.environ | {"PATH": f"{python.parent}{os.pathsep}{os.environ['PATH']}"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory(prefix="coxless-versions-") as folder:
        junit = Path(folder) / "junit.xml"
        command = [str(python), *PYTEST, f"--junitxml={junit}", *chosen]
        code = subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode
        if code not in (0, 1) or not junit.exists():
            print(f"pytest has not run all tests (exit code {code}), so nothing is recorded", file=sys.stderr)
            return code
        counts = counted(junit.read_text(encoding="utf-8"))
    hardware = HARDWARE.search(machine())
    assert hardware is not None
    report = given.out / "versions.md"
    before = report.read_text(encoding="utf-8") if report.exists() else ""
    given.out.mkdir(parents=True, exist_ok=True)
    row = (torch, version, tests, *counts, commit(), datetime.date.today())
    report.write_text(updated(before, row, hardware.group()), encoding="utf-8")
    print(report)
    return code


if __name__ == "__main__":
    sys.exit(main())

"""Puts each fault into a copy of the library, runs its tests there, and prints how many were noticed.

    python -m tests.project.faults                     every fault, and a table by package
    python -m tests.project.faults driver trainer      those whose place or description contains one of the words
    python -m tests.project.faults --tests impl driver    not the tests that are named with them, but these

With --out FOLDER it writes the table to faults.md there, for `python -m bench.publish`.

Exit code: 0 every fault was noticed, 1 not so, 2 a fault's place is not in the library any more.
"""

import argparse
import shutil
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import Enum
from functools import partial
from importlib.util import cache_from_source
from pathlib import Path
from typing import NamedTuple

from bench import command_line, provenance

from tests.project.faults.catalogue import FAULTS
from tests.project.faults.fault import LIBRARY, Fault
from tests.project.faults.running import run

PATIENCE = 45.0
"""Seconds after which the tests of a fault are suspected to hang."""
LONGEST = 600.0
"""Seconds for the same tests without the fault."""


class MutantStatus(Enum):
    """The result of trying a fault."""

    KILLED = "killed"
    SURVIVED = "SURVIVED"


class Result(NamedTuple):
    """A fault that was tried."""

    fault: Fault
    verdict: MutantStatus
    seconds: float
    output: str


def tried(fault: Fault, tests: Sequence[str] = (), *, patience: float = PATIENCE) -> Result:
    """Run the fault's tests, or these tests, on a copy of the library that has the fault.

    Tests that do not end within `patience` seconds have noticed a hang, provided that they pass in half of that time
    without the fault. If they are slower than that, they get more time.

    Raises:
        RuntimeError: The tests did not run, or do not pass without the fault either.
    """
    chosen, began = tests or fault.killed_by, time.monotonic()
    source = (LIBRARY / fault.path).read_text()
    code, output = _run_with(fault.path, fault.applied(source), chosen, patience)
    if code is None:
        control = time.monotonic()
        without, said = _run_with(fault.path, source, chosen, LONGEST)
        if without != 0:
            raise RuntimeError(f"{fault.name}: the tests do not pass without the fault\n{said}")
        if (needed := 2 * (time.monotonic() - control)) > patience:
            code, output = _run_with(fault.path, fault.applied(source), chosen, needed)
    if code is not None and code > 1:
        raise RuntimeError(f"{fault.name}: the tests did not run (exit code {code})\n{output}")
    # The code is negative if a signal has ended the process. Gloo does so if it receives too much data.
    return Result(fault, MutantStatus.SURVIVED if code == 0 else MutantStatus.KILLED, time.monotonic() - began, output)


def _run_with(path: Path, source: str, tests: Sequence[str], seconds: float) -> tuple[int | None, str]:
    with tempfile.TemporaryDirectory(prefix="coxless-fault-") as folder:
        copy = Path(folder) / "coxless"
        # The bytecode comes along, or each process would compile the library. "*.pyc.*" is being written just now.
        shutil.copytree(LIBRARY, copy, ignore=shutil.ignore_patterns("*.pyc.*"))
        Path(cache_from_source(str(copy / path))).unlink(missing_ok=True)
        (copy / path).write_text(source)
        return run(tests, folder, seconds)


def table(results: Iterable[Result]) -> Iterator[str]:
    """The results by package, as a Markdown table."""
    by_package: dict[str, list[MutantStatus]] = defaultdict(list)
    for result in results:
        by_package[f"`{result.fault.package}`"].append(result.verdict)
    yield "| package | mutants | killed | survived |"
    yield "|---|---:|---:|---:|"
    every = [verdict for verdicts in by_package.values() for verdict in verdicts]
    for name, verdicts in [*sorted(by_package.items(), key=lambda row: row[0].strip("`")), ("all", every)]:
        killed, survived = verdicts.count(MutantStatus.KILLED), verdicts.count(MutantStatus.SURVIVED)
        yield f"| {name} | {len(verdicts)} | {killed} | {survived} |"


def written(results: Sequence[Result], command: str, minutes: float) -> Iterator[str]:
    """The results as Markdown: the table, and each survivor."""
    yield from (f"{provenance(command)}, in {minutes:.0f} minutes.", "", *table(results))
    if survivors := [each.fault for each in results if each.verdict is MutantStatus.SURVIVED]:
        yield from ("", "These survived:", "", *(f"- `{each.place}`: {each.wrong}" for each in survivors))


def main(arguments: Sequence[str] | None = None) -> int:
    """The command."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.project.faults", description="Put faults into the library; the tests must notice them."
    )
    parser.add_argument("words", nargs="*", help="only faults whose place or description contains one of these")
    parser.add_argument(
        "--tests",
        action="append",
        default=[],
        metavar="PATH",
        help="run these, below tests/, not those named with the fault",
    )
    parser.add_argument("--jobs", type=int, default=3, help="faults tried at once (3)")
    parser.add_argument("--output", action="store_true", help="print what the tests of each fault printed")
    parser.add_argument("--out", type=Path, metavar="FOLDER", help="write the table to faults.md in this folder")
    given = parser.parse_args(arguments)
    began = time.monotonic()
    chosen = [fault for fault in FAULTS if not given.words or any(word in fault.name for word in given.words)]
    results = []
    with ThreadPoolExecutor(given.jobs) as pool:
        for result in pool.map(partial(tried, tests=given.tests), chosen):
            results.append(result)
            print(f"{result.verdict.value:9} {result.seconds:5.1f} s  {result.fault.name}", flush=True)
            if given.output:
                print(result.output)
    print("", *table(results), sep="\n")
    if given.out is not None:
        given.out.mkdir(parents=True, exist_ok=True)
        minutes = (time.monotonic() - began) / 60
        lines = written(results, command_line("tests.project.faults"), minutes)
        (given.out / "faults.md").write_text("\n".join(lines) + "\n", encoding="utf-8")
    return 1 if any(result.verdict is MutantStatus.SURVIVED for result in results) else 0


if __name__ == "__main__":
    sys.exit(main())

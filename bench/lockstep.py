"""Counts the lines of the library that `coxless hypothesis --target tcp` executes, and times that command.

A line counts if it has bytecode inside a function. The lines that an import executes do not count.
"""

import inspect
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import click

import coxless
from bench import command_line, provenance
from coxless.cli import main as coxless_main

LIBRARY = Path(coxless.__file__).parent
FIVE = {
    "the crew": "runtime/crew/*.py",
    "the driver": "runtime/driver.py",
    "the fast path": "runtime/fast_path.py",
    "the housekeeping": "runtime/housekeeping.py",
    "the failure detector": "runtime/failure_detector.py",
}
PARTS = {**{name: [files] for name, files in FIVE.items()}, "**these five**": [*FIVE.values()]}
PARTS |= {"`runtime/`": ["runtime/**/*.py"], "`protocol/`": ["protocol/*.py"]}


def lines_in_functions(code: CodeType) -> Iterator[int]:
    """The lines that can be executed in the functions within this code, without the lines of `def`."""
    if code.co_flags & inspect.CO_OPTIMIZED and not code.co_name.startswith("<"):
        yield from _body(code)
        return
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from lines_in_functions(inner)


def _body(code: CodeType) -> Iterator[int]:
    yield from (line for _, _, line in code.co_lines() if line is not None and line != code.co_firstlineno)
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _body(inner)


def executed(run: Callable[[], object], files: set[str]) -> dict[str, set[int]]:
    """The lines of these files that this thread executes in `run`. The threads of a replay are greenlets of it."""
    lines: dict[str, set[int]] = defaultdict(set)

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if (file := frame.f_code.co_filename) not in files:
            return None
        if event == "line":
            lines[file].add(frame.f_lineno)
        return trace

    sys.settrace(trace)
    try:
        run()
    finally:
        sys.settrace(None)
    return lines


@click.command(help=__doc__)
@click.option("--seed", default=0, show_default=True, help="That of the command.")
@click.option("--missing", is_flag=True, help="Only print the lines that are not executed.")
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(seed: int, missing: bool, out: Path) -> None:
    arguments = ["hypothesis", "--target", "tcp", "--seed", str(seed)]

    def run() -> None:
        if coxless_main(arguments, standalone_mode=False):
            raise click.ClickException("the command has failed")

    files = {name: sorted(str(file) for each in some for file in LIBRARY.glob(each)) for name, some in PARTS.items()}
    every = {file for some in files.values() for file in some}
    there = {file: set(lines_in_functions(compile(Path(file).read_bytes(), file, "exec"))) for file in every}
    before = os.times()
    if not missing:
        subprocess.run([sys.executable, "-m", "coxless", *arguments], check=True, stdout=subprocess.DEVNULL)
    after = os.times()
    seconds = after.children_user + after.children_system - before.children_user - before.children_system
    ran = executed(run, every)
    lines = [
        f"{provenance(command_line('bench.lockstep'))}. `coxless {' '.join(arguments)}` took {seconds:.0f} s of CPU "
        "time, with its imports and its store.",
        "",
        "| part | lines in functions | executed | share |",
        "|---|---|---|---|",
    ]
    for name, some in files.items():
        total, done = sum(len(there[file]) for file in some), sum(len(there[file] & ran[file]) for file in some)
        lines.append(f"| {name} | {total} | {done} | {100 * done // total} % |")
    click.echo("\n".join(lines[2:]))
    if missing:
        for file in sorted(every):
            click.echo(f"{Path(file).relative_to(LIBRARY)}: {' '.join(map(str, sorted(there[file] - ran[file])))}")
    else:
        out.mkdir(parents=True, exist_ok=True)
        (out / "lockstep.md").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()

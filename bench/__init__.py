"""Benchmarks and the soak. They measure and do not judge, so they are not part of the tests.

Each writes out/bench/NAME.md, which begins with `provenance`. `python -m bench.publish` copies it to bench/results/.
"""

import datetime
import os
import re
import shlex
import sys
from collections.abc import Iterable
from pathlib import Path

try:
    from coxless.launcher.torch_environment import LOGS
except ModuleNotFoundError:  # The peers lack coxless, and inherit these variables.
    LOGS = {}

# Before torch is imported: a timed-out wait would log, and look names up for it.
os.environ.update({name: value for name, value in LOGS.items() if not os.environ.get(name)})

HARDWARE = re.compile(r"\d+ cores?(?: \(.*?\)(?=[,.:]))?")
"""Finds the cores and the processor in the text of `machine`."""


def machine() -> str:
    from coxless_traces.provenance import machine  # the environments of the peers lack this package

    return machine()


def command_line(module: str) -> str:
    """The command of this process, which runs `module`, without --out."""
    arguments = re.sub(r"(^| )--out[ =]('[^']*'|\S+)", "", shlex.join(sys.argv[1:]))
    return f"python -m {module} {arguments.strip()}".strip()


def provenance(command: str) -> str:
    """The first words of a result: date, command, hardware and commit. The caller ends the sentence."""
    return f"Measured on {datetime.date.today().isoformat()} with `{command}` on {machine()}"


def result_name(stem: str, state: str) -> str:
    """The file of a result. Each mode of state has its own."""
    return f"{stem}.md" if state == "inferred" else f"{stem}-{state}.md"


def print_and_save(lines: Iterable[str], path: Path) -> None:
    """Print each line of a result as soon as it is measured, and write the whole result to `path`."""
    printed = []
    for line in lines:
        print(line, flush=True)
        printed.append(line)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(printed) + "\n", encoding="utf-8")

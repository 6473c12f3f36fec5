"""Benchmarks and the soak. They measure and do not judge, so they are not part of the tests.

Each writes out/bench/NAME.md, which begins with `provenance`. `python -m bench.publish` copies it to bench/results/.
"""

import datetime
import importlib.metadata
import os
import platform
import re
import shlex
import sys
from pathlib import Path

from coxless.launcher.torch_environment import quiet_torch

quiet_torch()  # before torch is imported: a timed-out wait would log, and look names up for it

HARDWARE = re.compile(r"\d+ cores?(?: \(.*?\)(?=[,.:]))?")
"""Finds the cores and the processor in the text of `machine`."""


def machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = model.group(1) if model else platform.machine()
    torch = importlib.metadata.version("torch")
    return f"{os.cpu_count()} cores ({processor}), Python {platform.python_version()}, torch {torch}"


def command_line(module: str) -> str:
    """The command of this process, which runs `module`, without --out."""
    arguments = re.sub(r"(^| )--out[ =]('[^']*'|\S+)", "", shlex.join(sys.argv[1:]))
    return f"python -m {module} {arguments.strip()}".strip()


def provenance(command: str) -> str:
    """The first words of a result: date, command and hardware. The caller ends the sentence."""
    return f"Measured on {datetime.date.today().isoformat()} with `{command}` on {machine()}"

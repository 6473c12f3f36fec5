"""Where a measured result comes from: the machine, the versions and the commit."""

import importlib.metadata
import os
import platform
import re
import subprocess
from pathlib import Path

_CHECKOUT = Path(__file__).resolve().parents[2]


def commit(checkout: Path = _CHECKOUT) -> str:
    """The short hash of HEAD, with "-dirty" if a tracked Python file differs from it; "unknown" outside a checkout."""

    def git(*words: str) -> str:
        command = ["git", "--no-optional-locks", "--git-dir=.git", *words]
        return subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=True).stdout.strip()

    try:
        return git("rev-parse", "--short=8", "HEAD") + ("-dirty" if git("status", "-suno", "--", "*.py") else "")
    except OSError, subprocess.CalledProcessError:
        return "unknown"


def machine() -> str:
    """The hardware, and the versions of Python, torch and coxless."""
    info = Path("/proc/cpuinfo")
    model = re.search(r"model name\s*: (.*)", info.read_text()) if info.exists() else None
    return (
        f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}), Python {platform.python_version()}, "
        f"torch {importlib.metadata.version('torch')}, commit {commit()}"
    )

"""The script and its arguments in the command of a rank."""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from coxless.launcher import identity
from coxless.runtime.config import Settings


def _script_at(command: Sequence[str]) -> int:
    first = int(Path(command[0]).name.startswith("python"))
    return next((place for place in range(first, len(command)) if not command[place].startswith("-")), 0)


def script_of(command: Sequence[str]) -> str:
    """A name that is equal on the machines of a job, whatever their paths and arguments."""
    return ascii(Path(command[_script_at(command)]).name[:200])


def arguments_of(command: Sequence[str]) -> Sequence[str]:
    """The script's."""
    return command[_script_at(command) + 1 :]


def project_of(command: Sequence[str]) -> str:
    """The script's folder; for a module, the working folder."""
    script = command[_script_at(command)]
    return os.path.dirname(os.path.abspath(script)) if os.path.isfile(script) else os.getcwd()


def wrappers_of(command: Sequence[str]) -> list[str]:
    """The program, and the shell scripts among the arguments of one that is not Python."""
    if _script_at(command):
        return []
    return [shutil.which(command[0]) or command[0], *(each for each in command[1:] if each.endswith(".sh"))]


def line_of(command: Sequence[str], settings: Settings) -> identity.Line:
    """What a job compares before it admits this launcher. Raises ValueError for a wrong checkpoint folder."""
    script, folder = command[_script_at(command)], settings.checkpoint()
    directory = os.path.dirname(os.path.abspath(script)) if os.path.isfile(script) else ""
    return identity.line_of(directory, script_of(command), arguments_of(command), os.path.normpath(str(folder or "")))

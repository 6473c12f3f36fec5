"""Which modules are installed, and whether files have changed since a process read them."""

import os
import site
from collections.abc import Iterable, Sequence
from pathlib import Path

_LIBRARY = str(Path(__file__).parents[2])
OURS = _LIBRARY + os.sep
"""The folder of coxless itself."""


def installed_in(path: Sequence[str]) -> tuple[str, ...]:
    """The folders with the standard library and with what an installer has put there. The first is the script's."""
    # Not from sysconfig: its first use imports a module, and this runs within an import hook.
    folders = [os.path.dirname(os.__file__), *site.getsitepackages(), site.getusersitepackages()]
    folders += [each for each in path[1:] if each.endswith("lib-dynload") or any(Path(each).glob("*.dist-info"))]
    return tuple(os.path.join(folder, "") for folder in folders)


def stamp(file: str) -> str:
    """What changes when a file is edited or replaced, as Python's bytecode cache assumes too; "" if it is missing."""
    try:
        status = os.stat(file)
    except OSError, ValueError:
        return ""
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns}"


def first_changed(stamps: Iterable[Sequence[str]]) -> str:
    """Of these pairs of a file and its stamp, the first file that has another now; "" if none has."""
    return next((file for file, earlier in stamps if stamp(file) != earlier), "")

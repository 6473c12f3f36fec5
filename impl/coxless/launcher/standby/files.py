"""Which modules are installed, and whether files have changed since a process read them."""

import os
import site
import sys
from collections.abc import Iterable, Sequence
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

_LIBRARY = str(Path(__file__).parents[2])
OURS = _LIBRARY + os.sep
"""The folder of coxless itself."""


def installed_in(path: Sequence[str]) -> tuple[str, ...]:
    """The folders with the standard library and with what an installer has put there. The first is the script's."""
    # Not from sysconfig: its first use imports a module, and this runs within an import hook.
    folders = [os.path.dirname(os.__file__), *site.getsitepackages(), site.getusersitepackages()]
    folders += [each for each in path[1:] if each.endswith("lib-dynload") or any(Path(each).glob("*.dist-info"))]
    return tuple(os.path.join(folder, "") for folder in folders)


def origin_of(package: str, path: Sequence[str] | None = None) -> str:
    """The file of a top-level module on this path, or on `sys.path`; "" if there is none."""
    spec = PathFinder.find_spec(package, path)
    return (spec.origin or "") if spec else ""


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


def globals_of(module: str) -> dict[str, Any]:
    """Those of an imported module; empty if there are none. A lazy module stays unloaded."""
    try:
        return dict(object.__getattribute__(sys.modules[module], "__dict__"))
    except KeyError, AttributeError:
        return {}


def file_of(module: str) -> str:
    """That of an imported module; "" if it has none."""
    return str(globals_of(module).get("__file__") or "")

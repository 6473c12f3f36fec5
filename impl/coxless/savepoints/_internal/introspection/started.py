"""Finds the packages that the command line has started. They count as the user's script, even if installed."""

import ast
import functools
import linecache
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from coxless._internal.introspection.packages import SITE_FOLDERS

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)


def started_packages() -> frozenset[str]:
    """Return the top-level names of the running program's packages.

    These are the package of `__main__`, those that a console script imports, and the rest of their distributions.
    """
    main = getattr(sys.modules.get("__main__"), "__dict__", {})
    return _started(getattr(main.get("__spec__"), "name", ""), str(main.get("__file__", "")))


@functools.cache
def _started(module: str, file: str) -> frozenset[str]:
    parts = Path(file).parts
    names = {_top_level(module), *_entry_point(file)}
    names.update(_top_level(inner) for outer, inner in pairwise(parts) if outer in SITE_FOLDERS)
    names -= {"", "__main__", *sys.stdlib_module_names}
    return frozenset(names | _installed_with(names)) if names else frozenset()


def _top_level(name: str) -> str:
    """Return the first component of a dotted name, or of a path within `site-packages`."""
    return name.partition("/")[0].partition(".")[0]


def _entry_point(file: str) -> set[str]:
    """Return the top-level packages that a console script imports; an empty set for any other file.

    A file counts as a console script if it defines no variable, function or class.
    """
    try:
        nodes = list(ast.walk(ast.parse("".join(linecache.getlines(file)))))
    except SyntaxError, ValueError:
        return set()
    if any(
        isinstance(each, _DEFINITIONS) or (type(each) is ast.Name and type(each.ctx) is ast.Store) for each in nodes
    ):
        return set()
    modules = [each.module or "" for each in nodes if isinstance(each, ast.ImportFrom) and not each.level]
    modules += [alias.name for each in nodes if isinstance(each, ast.Import) for alias in each.names]
    return set(map(_top_level, modules))


def _installed_with(names: set[str]) -> set[str]:
    """Return all top-level names of the distributions that provide any of `names`.

    It reads the RECORD files directly, because `importlib.metadata` takes seconds.
    """
    found = set[str]()
    starts = [f"\n{name}{end}" for name in names for end in ("/", ".py,")]
    for folder in filter(lambda each: each.name in SITE_FOLDERS, map(Path, sys.path)):
        for record in folder.glob("*.dist-info/RECORD"):
            with suppress(OSError):
                text = "\n" + record.read_text("utf-8", "replace")
                if any(each in text for each in starts):
                    found.update(map(_top_level, text.splitlines()))
    return found - {""}

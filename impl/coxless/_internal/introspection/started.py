"""The packages that the command has started. They are the script, even if they are installed."""

import ast
import functools
import linecache
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

SITE_FOLDERS = ("site-packages", "dist-packages")
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Lambda)


def started_packages() -> frozenset[str]:
    """Return the top-level names of the package that `__main__` is in or hands over to, and of its distribution."""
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
    """Of a dotted name, or of a path within `site-packages`."""
    return name.partition("/")[0].partition(".")[0]


def _entry_point(file: str) -> set[str]:
    """What a file imports if it has no variable or function of its own, as the console scripts of all installers."""
    try:
        nodes = list(ast.walk(ast.parse("".join(linecache.getlines(file)))))
    except (SyntaxError, ValueError):
        return set()
    if any(
        isinstance(each, _DEFINITIONS) or (type(each) is ast.Name and type(each.ctx) is ast.Store) for each in nodes
    ):
        return set()
    modules = [each.module or "" for each in nodes if isinstance(each, ast.ImportFrom) and not each.level]
    modules += [alias.name for each in nodes if isinstance(each, ast.Import) for alias in each.names]
    return set(map(_top_level, modules))


def _installed_with(names: set[str]) -> set[str]:
    """The top-level names of the distributions that have one of these. `importlib.metadata` takes seconds for that."""
    found = set[str]()
    starts = [f"\n{name}{end}" for name in names for end in ("/", ".py,")]
    for folder in filter(lambda each: each.name in SITE_FOLDERS, map(Path, sys.path)):
        for record in folder.glob("*.dist-info/RECORD"):
            with suppress(OSError):
                text = "\n" + record.read_text("utf-8", "replace")
                if any(each in text for each in starts):
                    found.update(map(_top_level, text.splitlines()))
    return found - {""}

"""Finds the end of a script's *preamble*: the part of its run in which it only imports and defines.

A fork has done its imports before the script's first line. For an import of the preamble that makes no difference. But
a later one may depend on a patch or a setting that the script has made by then.
"""

import ast
import linecache
import math
import re
import sys
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path

from coxless._internal.introspection.bytecode import instruction
from coxless._internal.introspection.frames import function_of, line_of, module_of, stack
from coxless.launcher.standby.files import OURS, file_of, installed_in, origin_of

_HARMLESS = re.compile(
    r"((os\.)?environ|sys\.path|__all__)\b|(dotenv\.)?load_dotenv\(|(print|(sys\.)?exit|\w+\.add_argument)\("
    r"|warnings\.(filterwarnings|simplefilter)\((action=)?'ignore'|(matplotlib|mpl)\.use\("
)
"""The standby repeats changes of the variables and of the search path. The others work after an import as before it."""


def is_core(name: str) -> bool:
    """Whether this is a part of torch or coxless. They import their parts on first use, at any point of a script."""
    return name.partition(".")[0] in ("torch", "coxless") and not name.startswith("coxless.integrations.")


def first_effect(source: str | bytes, *, is_main: bool = True) -> float:
    """The first line at which a module's top level may change something outside itself; infinity if there is none.

    That is a call whose result is dropped, an assignment to an attribute or item, a `with` statement, or a call of a
    function of this module that has one of these.
    """
    with warnings.catch_warnings(action="ignore"):
        body = ast.parse(source).body
    if not is_main:
        body = [part for each in body for part in _when_imported(each)]
    functions = {each.name: each for each in _executed(body) if isinstance(each, ast.FunctionDef)}

    def effects(statements: list[ast.stmt]) -> Iterator[int]:
        for node in _executed(statements):
            match node:
                case ast.Expr(ast.Call()) | ast.With() | ast.Attribute() | ast.Subscript():
                    if not isinstance(getattr(node, "ctx", None), ast.Load) and not _HARMLESS.match(ast.unparse(node)):
                        yield node.lineno
                case ast.Call(ast.Name(name)) if name in functions and any(effects(functions.pop(name).body)):
                    yield node.lineno

    return next(effects(body), math.inf)


def _when_imported(statement: ast.stmt) -> list[ast.stmt]:
    if isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'":
        return statement.orelse
    return [statement]


def _executed(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """The nodes and all within them, except the bodies of functions."""
    for node in nodes:
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            yield from _executed(ast.iter_child_nodes(node))


class UpToTorch:
    """The preamble with explicit state, where no source is read: it ends with torch, or at any other library."""

    _REQUIRED = frozenset({"torch", "numpy", "xxhash", "coxless", *sys.stdlib_module_names})

    def __init__(self) -> None:
        self._has_torch = False

    def end_before(self, name: str) -> str:
        """As in `Preamble`."""
        if self._has_torch:
            return "--state explicit does not read the code that"
        self._has_torch = name == "torch"
        if "." in name or name in self._REQUIRED or not origin_of(name).startswith(installed_in([*map(str, sys.path)])):
            return ""
        return f"the library {name}"


class Preamble:
    """Follows the imports of a rank through the script and its own modules."""

    def __init__(self) -> None:
        self._effects: dict[str, float] = {}
        """By file of the user's that has begun to run."""
        self._new: list[str] = []
        self._path: list[str] = []
        self._installed: tuple[str, ...] = ()

    def end_before(self, name: str) -> str:
        """Take note of an import that begins. Returns the file and line at which the preamble has ended, or ""."""
        self._new.append(name)
        if name.partition(".")[0] in sys.stdlib_module_names or (is_core(name) and name != "torch"):
            return ""
        running: dict[str, int] = {}
        for frame in (each for each in stack() if function_of(each) == "<module>"):
            file, _, line = line_of(frame).rpartition(":")
            if self._follows(file, module_of(frame)):
                if not instruction(frame).startswith(("IMPORT_", "LOAD_")):  # a call may have done anything
                    return line_of(frame)
                running[file] = int(line)
            elif not running and not file.startswith("<"):  # a part of a library's import
                return ""
        for each in self._new:
            self._follows(file_of(each), each)
        self._new = [name]
        passed = (f"{file}:{line}" for file, line in self._effects.items() if line <= running.get(file, sys.maxsize))
        return next(passed, "")

    def _follows(self, file: str, module: str) -> bool:
        """Whether the file is the user's. If so, it is read."""
        if file in self._effects:
            return True
        if sys.path != self._path:
            self._path, self._installed = sys.path[:], installed_in([*map(str, sys.path)])
        if not file or file.startswith(("<", OURS)) or (module != "__main__" and file.startswith(self._installed)):
            return False
        try:
            text = "".join(linecache.getlines(file)) or Path(file).read_bytes()  # the cache has the snapshot
            self._effects[file] = first_effect(text, is_main=module == "__main__")
        except OSError, SyntaxError, ValueError, RecursionError:  # compiled, or in an archive
            self._effects[file] = 1
        return True

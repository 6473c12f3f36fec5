"""A fault: a place in the source of the library, and the code that replaces it."""

import ast
import textwrap
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

LIBRARY = Path(__file__).parents[3] / "impl" / "coxless"


class Fault(NamedTuple):
    """An error that the library could contain."""

    place: str
    """The module and the function, or the class and its method: "runtime.driver:Driver.advance".

    A module alone means the whole module.
    """
    old: str
    """The old code: an expression or some statements. It must occur exactly once. Layout and comments do not matter."""
    new: str
    """The new code: an expression, statements, or `pass`."""
    wrong: str
    """What a user would notice, in one sentence."""
    killed_by: tuple[str, ...]
    """The tests that fail with it, below `tests`: "impl/runtime/test_crew.py::test_name".

    The fastest ones are enough.
    """

    @property
    def module(self) -> str:
        """The module below `coxless`, such as "training.trainer"."""
        return self.place.partition(":")[0]

    @property
    def package(self) -> str:
        """The row of the report: the package below `coxless`, or below `training`, which is as large as the rest."""
        folders = self.path.parent.parts
        return ".".join(("coxless", *folders[: 2 if folders[:1] == ("training",) else 1]))

    @property
    def path(self) -> Path:
        """The file of the module, below the folder of the library."""
        path = Path(*self.module.split("."))
        return path / "__init__.py" if (LIBRARY / path).is_dir() else path.with_suffix(".py")

    @property
    def name(self) -> str:
        """The fault in one line."""
        return f"{self.place}: {self.wrong}"

    def applied(self, source: str) -> str:
        """The source of the module with the fault in it. For the error see `replaced`."""
        return replaced(source, self.place, self.old, self.new)


def replaced(source: str, place: str, old: str, new: str) -> str:
    """The source of a module with other code in one place.

    Args:
        source: The source of the module.
        place: As in `Fault`.
        old: As in `Fault`.
        new: As in `Fault`.

    Raises:
        LookupError: The old code does not occur in this place, or occurs twice.
    """
    lines = source.splitlines(keepends=True)
    found = list(_matches(_scope(_tree(source), place), _parsed(old)))
    if len(found) != 1:
        raise LookupError(
            f"{place} has {len(found)} places like {old!r}: the library has changed, so change the fault too"
        )
    first, last = found[0]
    # The ast module counts columns in bytes.
    before = lines[first.lineno - 1].encode()[: first.col_offset].decode()
    after = lines[(last.end_lineno or 0) - 1].encode()[last.end_col_offset :].decode()
    margin = " " * (len(before) - len(before.lstrip()))
    new = textwrap.dedent(new).strip("\n").replace("\n", f"\n{margin}")
    return "".join([*lines[: first.lineno - 1], before, new, after, *lines[last.end_lineno :]])


@lru_cache(maxsize=16)  # the faults of a module follow each other
def _tree(source: str) -> ast.AST:
    return ast.parse(source)


def _scope(tree: ast.AST, place: str) -> ast.AST:
    scope = tree
    for name in filter(None, place.partition(":")[2].split(".")):
        inner = [node for node in ast.walk(scope) if getattr(node, "name", None) == name and isinstance(node, _NAMED)]
        if not inner:
            raise LookupError(f"there is no {place}: the library has changed, so change the fault too")
        scope = inner[0]
    return scope


_NAMED = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
_Located = ast.stmt | ast.expr


def _parsed(code: str) -> list[ast.AST]:
    """The code as syntax trees: one expression, or statements."""
    body = ast.parse(textwrap.dedent(code).strip()).body
    if len(body) == 1 and isinstance(body[0], ast.Expr):
        return [body[0].value]
    return list(body)


def _shape(node: ast.AST) -> str:
    """The code of a node as text. It is the same whether the code reads a variable or sets it."""
    return ast.dump(node).replace("ctx=Store()", "ctx=Load()")


def _matches(scope: ast.AST, wanted: list[ast.AST]) -> Iterator[tuple[_Located, _Located]]:
    """The first and the last node of each place that matches."""
    shapes = [_shape(node) for node in wanted]

    def same(node: ast.AST, index: int) -> bool:
        # ast.dump is slow, and most nodes differ in type.
        return type(node) is type(wanted[index]) and _shape(node) == shapes[index]

    for node in ast.walk(scope):
        if len(wanted) == 1 and isinstance(node, ast.expr) and same(node, 0):
            yield node, node
        if isinstance(wanted[0], ast.expr):
            continue
        for field in ("body", "orelse", "finalbody"):
            statements = getattr(node, field, None)
            if not isinstance(statements, list):
                continue
            for start in range(len(statements) - len(wanted) + 1):
                part = statements[start : start + len(wanted)]
                if all(same(statement, index) for index, statement in enumerate(part)):
                    yield part[0], part[-1]

"""Tells from a script's source whether the launcher can plan for its savepoints before the first start.

A script that joins a crew has no savepoints. After a wrong "no" the launcher only learns it later, so any doubt is a
"no". Nothing is executed.
"""

import ast
import re
import warnings
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path

_SAVING = re.compile(r"coxless\.(track|savepoint|job_info|integrations(?!\.\w+\.Crew))\b")
_ON_A_CREW = ("CrewMixin", "CrewStrategy", "CrewTrainer")
_NEUTRAL = re.compile(r"coxless\.(connect|stores|errors|\w+Error|__version__)\b")
_MOST_SOURCE = 2**20
"""Beyond so many bytes, a module that does not name coxless is as unknown as an installed one."""


def keeps_savepoints(script: str, *, module: bool, folders: Sequence[Path] = ()) -> bool:
    """Whether it names `coxless.track` or a Trainer with savepoints, and no other front end.

    Its own modules are read too: those beside it, for a `module` those in the working folder, and those in `folders`.
    """
    names = _names(script, module, folders)
    return bool(names) and all(map(_SAVING.match, names))


def has_savepoints(script: str, *, module: bool, folders: Sequence[Path] = ()) -> bool:
    """As `keeps_savepoints`, but only `coxless.hosts` speaks against it."""
    names = _names(script, module, folders)
    return any(map(_SAVING.match, names)) and not any(name.startswith("coxless.hosts") for name in names)


def trains_on_a_crew(script: str, *, module: bool, folders: Sequence[Path] = ()) -> bool:
    """Whether it names `coxless.training` or a Trainer on a crew, and nothing of savepoints."""
    names = _names(script, module, folders)
    return any(name.startswith("coxless.training") or ".Crew" in name for name in names) and not any(
        map(_SAVING.match, names)
    )


def uses_coxless(script: str, *, module: bool, folders: Sequence[Path] = ()) -> bool:
    """As `keeps_savepoints`, with any front end."""
    return bool(_names(script, module, folders))


def _names(script: str, module: bool, folders: Sequence[Path]) -> set[str]:
    try:
        program = _Program([Path.cwd() if module else Path(script).resolve().parent, *folders])
        if module:
            program.add_module(f"{script}.__main__")
        else:
            program.unread.append(("", Path(script)))
        return {name for name in program.names() if not _NEUTRAL.match(name)}
    except OSError, SyntaxError, ValueError, RecursionError:
        return set()


class _Program:
    """A script, and its own modules that it imports."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders, self._seen = folders, {""}
        self.unread: deque[tuple[str, Path]] = deque()
        """Each file with its package."""

    def add_module(self, name: str) -> None:
        """Add it with the packages around it, as far as they are the script's own."""
        if name in self._seen or name.partition(".")[0] in ("", "coxless"):
            return
        self._seen.add(name)
        self.add_module(package := name.rpartition(".")[0])
        paths = (each / (name.replace(".", "/") + end) for each in self._folders for end in ("/__init__.py", ".py"))
        if path := next(filter(Path.is_file, paths), None):
            self.unread.append((name if path.stem == "__init__" else package, path))

    def names(self) -> Iterator[str]:
        """The dotted names in coxless that the files use. "coxless" itself: it is passed on, as to `getattr`."""
        size = 0
        while self.unread:
            package, path = self.unread.popleft()
            size += len(source := path.read_bytes())
            if size <= _MOST_SOURCE or b"coxless" in source:
                with warnings.catch_warnings(action="ignore"):
                    nodes = list(ast.walk(ast.parse(source)))
                yield from self._names_in(nodes, package)

    def _names_in(self, nodes: list[ast.AST], package: str) -> Iterator[str]:
        aliases = {"coxless"}
        for name, alias in _imports(nodes, package):
            self.add_module(name)
            if name.startswith("coxless."):
                yield name
            elif name == "coxless" and alias:
                aliases.add(alias)
        attributes = {node.value: f".{node.attr}" for node in nodes if isinstance(node, ast.Attribute)}
        for node in nodes:
            if isinstance(node, ast.Name) and node.id in aliases:
                yield "coxless" + attributes.get(node, "")
            elif isinstance(node, ast.Attribute) and node.attr in _ON_A_CREW:
                yield f"coxless.{node.attr}"


def _imports(nodes: list[ast.AST], package: str) -> Iterator[tuple[str, str | None]]:
    """The absolute name of all that is imported, with its alias."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((each.name, each.asname) for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package.rsplit(".", node.level - 1)[0] if node.level else ""
            yield from ((".".join(filter(None, (above, node.module, each.name))), each.asname) for each in node.names)

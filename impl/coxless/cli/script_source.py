"""Tells from a script's source whether it keeps savepoints. Nothing is executed.

A wrong "yes" would break a script whose `track` runs within an elastic function. After a wrong "no" the launcher only
learns it later. So any doubt is a "no".
"""

import ast
import re
import warnings
from collections import defaultdict, deque
from collections.abc import Sequence
from pathlib import Path

_TRACK, _MAIN = "coxless.track", "__main__"
_FRONT_END = re.compile(r"coxless(?!\.(track|connect|stores|errors|\w+Error|__version__)\b)(\.[\w.*]+)?")
_PLAIN_DECORATORS = {"torch", "hydra", "click", "typer", "draccus", "pyrallis", "gin"}
_MOST_SOURCE = 2**20
"""Beyond so many bytes, a module that does not name coxless is as unknown as an installed one."""
_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef


def keeps_savepoints(script: str, *, module: bool, folders: Sequence[Path] = ()) -> bool:
    """Whether only plain calls lead from the script's top to `coxless.track`, and no other front end is named.

    Its own modules are read too: those beside it, for a `module` those in the working folder, and those in `folders`.
    """
    try:
        program = _Program([Path.cwd() if module else Path(script).resolve().parent, *folders])
        if not module:
            program.read(_MAIN, "", Path(script))
        for name in (f"{script}.__main__", script) if module else ():
            if path := program.find(name):
                program.load(package := name.rpartition(".")[0])
                program.read(_MAIN, package, path)
                break
        program.read_imports()
        return program.tracks()
    except (OSError, SyntaxError, ValueError, RecursionError):
        return False


class _Program:
    """A call graph. All names are dotted, from their module on. An instance has the name of its class."""

    def __init__(self, folders: Sequence[Path]) -> None:
        self._folders = folders
        self._modules: dict[str, Path | None] = {}
        self._unread: deque[tuple[str, str, Path]] = deque()
        self._aliases: defaultdict[str, set[str]] = defaultdict(set)
        self._wrappers: defaultdict[str, set[str]] = defaultdict(set)
        """The decorators and base classes of each definition."""
        self._uses: set[tuple[str, str | None]] = set()
        """A name and its caller; None if it is not called, but assigned or passed on."""

    def find(self, name: str) -> Path | None:
        paths = (each / (name.replace(".", "/") + end) for each in self._folders for end in ("/__init__.py", ".py"))
        return next(filter(Path.is_file, paths), None)

    def load(self, name: str) -> None:
        if name.partition(".")[0] not in ("", _MAIN, "coxless", *_PLAIN_DECORATORS) and name not in self._modules:
            self.load(package := name.rpartition(".")[0])
            if path := self._modules.setdefault(name, self.find(name)):
                self._unread.append((name, name if path.stem == "__init__" else package, path))

    def read_imports(self) -> None:
        size = 0
        while self._unread:
            module, package, path = self._unread.popleft()
            size += len(source := path.read_bytes())
            if size <= _MOST_SOURCE or b"coxless" in source:
                self.read(module, package, path)

    def read(self, module: str, package: str, path: Path) -> None:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(path.read_bytes())
        for node in ast.walk(tree):
            if isinstance(node, ast.Import | ast.ImportFrom):
                self._import(node, module, package)
        self._visit(tree, module, module, None)

    def _import(self, node: ast.Import | ast.ImportFrom, module: str, package: str) -> None:
        for each in node.names:
            name = each.name
            local = target = name.partition(".")[0]
            if isinstance(node, ast.ImportFrom):
                above = package.rsplit(".", node.level - 1)[0] if node.level else ""
                name = target = ".".join(filter(None, (above, node.module, name)))
            self._aliases[f"{module}.{each.asname or local}"].add(name if each.asname else target)
            if name != "coxless" and _FRONT_END.fullmatch(name):
                self._uses.add((name, None))
            self.load(name)

    def _visit(self, node: ast.AST, module: str, scope: str, owner: str | None) -> None:
        """`scope` is the definition that the node stands in, and `owner` the class of `self`."""

        def dotted(part: ast.AST) -> str:
            if isinstance(part, ast.Name):
                return owner if owner and part.id == "self" else f"{module}.{part.id}"
            if isinstance(part, ast.Attribute):
                return f"{dotted(part.value)}.{part.attr}"
            return dotted(part.func) if isinstance(part, ast.Call) else "?"

        children = list(ast.iter_child_nodes(node))
        if isinstance(node, _Definition):
            outer, scope = scope, f"{scope}.{node.name}"
            self._wrappers[scope] |= {*map(dotted, node.decorator_list), *self._wrappers.get(outer, ())}
            if isinstance(node, ast.ClassDef):
                self._wrappers[scope] |= {*map(dotted, node.bases), *map(dotted, node.keywords)}
                owner = scope
            elif node.name == "__init__":
                self._uses.add((scope, outer))
        elif isinstance(node, ast.Lambda | ast.GeneratorExp):
            scope = "?"
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Call):
            self._aliases[dotted(node.targets[0])].add(dotted(node.value) + "()")
        elif isinstance(node, ast.Call | ast.Attribute | ast.Name):
            self._uses.add((dotted(node), scope if isinstance(node, ast.Call) else None))
            head = children.pop(0)
            while isinstance(head, ast.Attribute):
                head = head.value
            children += [] if isinstance(head, ast.Name) else [head]
        for child in children:
            self._visit(child, module, scope, owner)

    def _meanings(self, name: str, depth: int = 5, *, of_class: bool = False) -> set[str]:
        """What a name may stand for, through imports, and through variables that hold an instance."""
        found = set()
        for end in re.finditer(r"\.|$", name) if depth else ():
            rest = name[end.start() :]
            for target in self._aliases.get(name[: end.start()], ()):
                if not target.endswith("()"):
                    found |= self._meanings(target + rest, depth - 1, of_class=of_class)
                elif rest:
                    found |= {"?"} if of_class else self._meanings(target[:-2] + rest, depth - 1, of_class=True)
        return found | {name} if not found or name in self._wrappers else found

    def tracks(self) -> bool:
        callers: defaultdict[str, set[str | None]] = defaultdict(set)
        known = {name: self._meanings(name) for name in {name for name, _ in self._uses}}
        for name, caller in self._uses:
            if not self._modules.get(caller or ""):  # else it may stand under `if __name__ == "__main__"`
                for meaning in known[name]:
                    callers[meaning].add(caller if len(known[name]) == 1 else None)

        def plain(name: str | None) -> bool:
            if name is None or name == _MAIN:
                return name == _MAIN
            wrappers = {each for wrapper in self._wrappers.get(name, ()) for each in self._meanings(wrapper)}
            harmless = all(each.partition(".")[0] in _PLAIN_DECORATORS for each in wrappers)
            return harmless and bool(callers[name]) and all(map(plain, callers[name]))

        named = (meaning for meanings in known.values() for meaning in meanings)
        return not any(map(_FRONT_END.fullmatch, named)) and plain(_TRACK)

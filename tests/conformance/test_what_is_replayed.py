"""What a replay compares with a model is what the library runs."""

import ast
import io
import re
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import chain
from pathlib import Path

ROOT = Path(__file__).parents[2]
NO_DECISIONS = {
    "coxless.stores.server.start_server": "starts the store of a replay",
    "coxless.stores.kinds.register": "admits the store that a replay steps",
    "coxless.training.machine.text.event_of": "reads a recording",
    "get_global_iteration": "is a method of `Crew` for users",
}
"""Only tools or users call these, and they decide nothing."""
parsed = cache(ast.parse)


def sources(root: Path, package: str) -> dict[str, str]:
    """The text of each module, by its dotted name. A package keeps the ending `.__init__`."""
    files = (root / package.replace(".", "/")).rglob("*.py")
    return {".".join(each.relative_to(root).with_suffix("").parts): each.read_text(encoding="utf-8") for each in files}


@cache
def imports(text: str) -> dict[str, str]:
    """The dotted name for which each imported name stands."""
    statements = re.findall(r"from ([\w.]+) import (\([^)]*|.*)", text)
    names = ((module, *each) for module, listed in statements for each in re.findall(r"(\w+)(?: as (\w+))?", listed))
    return {alias or name: f"{module}.{name}" for module, name, alias in names}


def references(module: str, text: str, word: str) -> Iterator[tuple[str, str]]:
    """The dotted name behind each use of a word, and the plain function that uses it; "" for a method or other code."""
    lines = text.splitlines()
    for statement in parsed(text).body:
        user = statement.name if isinstance(statement, ast.FunctionDef) and not statement.decorator_list else ""
        mentions = any(word in line for line in lines[statement.lineno - 1 : statement.end_lineno])
        for node in ast.walk(statement) if mentions else ():
            if isinstance(node, ast.Name) and node.id == word:
                yield imports(text).get(word, f"{module}.{word}"), user
            elif isinstance(node, ast.Attribute) and node.attr == word and isinstance(node.value, ast.Name):
                yield f"{imports(text).get(node.value.id)}.{word}", user


class Library:
    """The modules of a library. Only those that mention a name are parsed for it."""

    def __init__(self, modules: Mapping[str, str]) -> None:
        self._modules = modules

    def origin(self, name: str) -> str:
        """The dotted name under which it is defined, if a package passes it on."""
        package, _, last = name.rpartition(".")
        passed_on = imports(self._modules.get(f"{package}.__init__", "")).get(last, name)
        return name if passed_on == name else self.origin(passed_on)

    def used_by(self, driver: str) -> Iterator[str]:
        """The functions of the modules that a driver imports. It may hold a module in a variable, or a mutant of it."""
        attributes = set(re.findall(r"\.(\w+)", driver))
        for imported in map(self.origin, imports(driver).values()):
            for name in (imported, *(f"{imported}.{each}" for each in attributes if imported in self._modules)):
                module, _, last = name.rpartition(".")
                if f"\ndef {last}(" in self._modules.get(module, ""):
                    yield name

    def reaches(self, function: str, seen: frozenset[str] = frozenset()) -> bool:
        """Whether the library calls it, other than from a function that nothing reaches."""
        home, _, last = function.rpartition(".")
        names = function, home, f"{home.rpartition('.')[0]}.{last}", home.rpartition(".")[0]
        importers = (each for each, text in self._modules.items() if not {*imports(text).values()}.isdisjoint(names))
        for module in (each for each in chain([home], importers) if last in self._modules[each]):
            for name, user in references(module, self._modules[module], last):
                caller, inner = f"{module}.{user}", seen | {function}
                if self.origin(name) == function and (
                    not user or (caller not in inner and self.reaches(caller, inner))
                ):
                    return True
        return False

    def unreached(self, drivers: Mapping[str, str]) -> set[str]:
        """The functions that the drivers use and the library does not. Methods are told by their name."""
        functions = {name for text in drivers.values() for name in self.used_by(text)}
        code, theirs = "\n".join(self._modules.values()), "\n".join(drivers.values())
        methods = set(re.findall(r"\n    def ([a-z]\w*)\(self", code)) & set(re.findall(r"\.(\w+)", theirs))
        methods -= {*re.findall(r"\.(\w+)", code), *re.findall(r"def (\w+)", theirs), *dir(io.RawIOBase)}
        return {name for name in functions if not self.reaches(name)} | methods


def test_the_library_calls_each_of_its_functions_that_a_driver_uses():
    library = Library(sources(ROOT / "impl", "coxless"))
    drivers = sources(ROOT / "traces", "coxless_traces.conformance")
    drivers |= sources(ROOT / "traces", "coxless_traces.savepoints.conformance")
    assert "coxless.savepoints.machine.ask" in library.used_by(
        drivers["coxless_traces.savepoints.conformance.machine.lockstep"]
    )
    assert library.unreached(drivers) <= NO_DECISIONS.keys()


def test_a_function_counts_as_called_only_by_code_that_runs():
    rules = "".join(f"\ndef {name}(): ..." for name in ("asked", "imported", "namesake", "of_the_dead"))
    rules += "\ndef dead(): of_the_dead(), dead()\nclass Ledger:\n    def read(self): ...\n    def unread(self): ..."
    launcher = "from lib import rules\nfrom lib.rules import imported\nrules.asked().read(), other.namesake()"
    driver = "from lib import rules\nr = rules\nr.asked().read().unread(), r.imported(), r.namesake(), r.of_the_dead()"
    library = Library({"lib.rules": rules, "lib.launcher": launcher})
    dead = {"lib.rules.imported", "lib.rules.namesake", "lib.rules.of_the_dead", "unread"}
    assert library.unreached({"driver": driver}) == dead

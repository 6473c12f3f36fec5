"""Checks in a warm rank that the script comes to each preloaded import as the standby did.

What a script does before `import torch` cannot reach a torch that is imported already. A rank whose script has set a
variable to a new value by then, or has patched a module, begins again as a new Python.
"""

import os
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from coxless._internal.import_hook import ImportHook
from coxless.launcher.standby.decisions import SETS_ANEW
from coxless.launcher.standby.imports import Import, changes

_COMPARED = sys.stdlib_module_names | {"numpy"}
"""The packages whose functions are watched. coxless itself patches some others as a rank starts."""
_MEANT_TO_BE_SET = ("hook", "showwarning", "formatwarning")
"""How the names of functions end that their callers look up each time, such as `sys.excepthook`."""


class Preloaded(NamedTuple):
    """An import that the standby has made."""

    wanted: Import
    variables: Mapping[str, str]
    """All that the cold ranks had then, as far as the standby knows them."""
    read: Collection[str]
    """The variables that its Python code has read."""
    sought: Collection[str]
    """The modules that it has looked for, also in vain."""
    entrances: Collection[str]
    """The modules whose import counts as this one."""
    earlier: Collection[str]
    """If it has brought torch or numpy, whose native code may read any variable: all modules at its end. Else empty."""


class Preamble:
    """Watches a fork from its construction until its script has come to all preloaded imports."""

    def __init__(self, imports: Sequence[Preloaded], differs: Callable[[Import], object]) -> None:
        """differs: is called with a note that says what the script has done."""
        self._pending, self._differs, self._pid = list(imports), differs, os.getpid()
        self._variables, self._modules, self._cores = dict(os.environ), dict(sys.modules), os.sched_getaffinity(0)
        names = {name for each in imports for name in each.earlier if name.partition(".")[0] in _COMPARED}
        self._contents = {name: dict(getattr(self._modules.get(name), "__dict__", {})) for name in names}
        for each in imports:
            self._mark(each, _Tripwire(self, each))

    def _mark(self, preloaded: Preloaded, value: object) -> None:
        # No finder hears of a module that is loaded. But each import of one asks whether it is still initializing.
        for name in preloaded.entrances:
            if spec := getattr(self._modules.get(name), "__spec__", None):
                spec._initializing = value

    def reach(self, preloaded: Preloaded) -> None:
        """The script imports this now. A cold rank has made the imports before it no later."""
        if ImportHook.running or os.getpid() != self._pid:  # a hook finds early what is preloaded
            return
        while any(each is preloaded for each in self._pending):
            self._mark(first := self._pending.pop(0), False)
            if what := self._difference(first):
                self._differs(first.wanted._replace(differs=what))
        if not self._pending:
            self._contents, self._modules = {}, {}

    def _difference(self, preloaded: Preloaded) -> str:
        name, missed = preloaded.wanted.name, changes(preloaded.variables, os.environ)
        for variable in sorted({*changes(self._variables, os.environ), *preloaded.wanted.variables}):
            matters = preloaded.earlier or variable in preloaded.read
            if matters and variable in missed:
                return SETS_ANEW.format(variable, name)
        if preloaded.earlier and (what := self._patch(preloaded)):
            return f"the script {what} before it imports {name}. Do that after the import, if that works"
        return ""

    def _patch(self, preloaded: Preloaded) -> str:
        if os.sched_getaffinity(0) != self._cores:
            return "chooses its cores"
        for name in preloaded.sought:
            module = sys.modules.get(name)
            is_imported = name not in self._modules and getattr(getattr(module, "__spec__", None), "name", "") == name
            if module is not self._modules.get(name) and not is_imported:
                return f"replaces the module {name}"
        for owner, before in self._contents.items():
            now = getattr(self._modules.get(owner), "__dict__", {})
            for name, value in before.items():
                if now.get(name) is not value and callable(value) and not name.endswith(_MEANT_TO_BE_SET):
                    return f"replaces {owner}.{name}"
        return ""


class _Tripwire(NamedTuple):
    preamble: Preamble
    preloaded: Preloaded

    def __bool__(self) -> bool:
        self.preamble.reach(self.preloaded)
        return False

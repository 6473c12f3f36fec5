"""What the set-up of an elastic function reads from outside, and may change.

A restarted rank finds all that as the script has made it, so a survivor has to find the same. Otherwise
`args.batch_size //= world_size` would divide again in each entry.
"""

import dis
import inspect
import logging
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import CellType
from typing import Any

from torch import nn

from coxless._internal.introspection.frames import package_of
from coxless._internal.trees import generators
from coxless.savepoints._internal.introspection.kinds import Kind, contents, fields, kind_of, set_field
from coxless.savepoints._internal.introspection.libraries import is_script
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.watched import Watched

logger = logging.getLogger(__name__)

_PLAIN = (bool, int, float, str)
_CONTAINERS = (Kind.COLLECTION, Kind.MAPPING)
_HOLDERS = (*_CONTAINERS, Kind.OBJECT)


class Inputs:
    """The global generators, the objects and outer variables that a function reaches, and which layers are frozen."""

    def __init__(self, function: Callable[..., object], arguments: Sequence[object]) -> None:
        self._generators = generators.capture(by_index=True)  # the function may select another device
        function = inspect.unwrap(function)
        code = getattr(function, "__code__", None)
        self._globals: dict[str, Any] = getattr(function, "__globals__", {})
        self._cells: dict[str, CellType] = {}
        names: list[tuple[str, str]] = []
        if code is not None:
            self._cells = dict(zip(code.co_freevars, getattr(function, "__closure__", None) or (), strict=True))
            uses = (each for each in dis.get_instructions(code) if isinstance(each.argval, str))
            names = [(each.opname, each.argval) for each in uses if self._is_outer(each.opname, each.argval)]
        stored = {name: self._read(name) for operation, name in names if operation.startswith("STORE")}
        self._variables = {name: value for name, value in stored.items() if isinstance(value, _PLAIN)}
        outer = {name: self._read(name) for _, name in names}
        modules = (each for each in (*outer.values(), *arguments) if isinstance(each, nn.Module))
        self._trained = [(each, each.requires_grad) for module in modules for each in module.parameters()]
        self._home = package_of(self._globals)
        self._reached = Baseline(self._home, ())
        for number, each in enumerate(arguments):
            self._reached.add(f"<argument {number + 1}>", each, outlives=True)
        for name, each in outer.items():  # so that a message has their names
            if kind_of(type(each)) in _CONTAINERS:
                self._reached.add(f"__main__.{name}", each, outlives=True)
        self._reached.add("<function>", function, outlives=True)
        self._reached.keep_copies(on_host=False)
        self._told: set[str] = set()
        self._is_restored = False

    def restore(self) -> None:
        """Put them back as they were at the call."""
        generators.restore(self._generators)
        if not generators.of_devices(self._generators) and self._is_restored:
            generators.reseed_accelerator()  # it was not initialized at the call, so it had made no draw
        for changed in self._changed() if self._is_restored else ():
            self._rewind(changed)
        self._is_restored = True
        for parameter, is_trained in self._trained:  # DDP refuses ranks that differ in it
            parameter.requires_grad = is_trained
        for name, value in self._variables.items():
            if self._read(name) is not value and name not in self._told:
                self._told.add(name)
                logger.info("the variable %s is put back to %r, as a restarted rank has it", name, value)
            if name in self._cells:
                self._cells[name].cell_contents = value
            else:
                self._globals[name] = value

    def have_changed(self) -> bool:
        """Whether the function has left anything behind in what it reaches."""
        return any(map(self._is_the_scripts, self._reached.to_rewind()))

    def _changed(self) -> list[Watched]:
        """Not the variables of other functions: these may say what the process has done once, as for its logging."""
        found = filter(self._is_the_scripts, self._reached.to_rewind())
        return [each for each in found if each.kind not in (Kind.CELL, Kind.MODULE)]

    def _is_the_scripts(self, watched: Watched) -> bool:
        module = sys.modules.get(watched.path.removeprefix("global ").partition(".")[0])
        return module is None or is_script(vars(module), self._home)

    def _rewind(self, changed: Watched) -> None:
        """A container in a variable of its own may be a cache or a log, and keeps what was added to it."""
        holders = (each for each in self._reached.watched.values() if each.kind in _HOLDERS)
        if changed.kind not in _CONTAINERS or any(each is changed.value for one in holders for each in one.before):
            changed.rewind()
        elif changed.kind is Kind.MAPPING:
            for key, value in changed.fields_before.items():
                if fields(changed.value).get(key, changed) is not value:
                    set_field(changed.value, key, value)
        elif len(contents(changed.value)) <= len(changed.before):
            changed.rewind()
        elif changed.path not in self._told:
            self._told.add(changed.path)
            logger.warning(
                "`%s` keeps what an earlier call of the elastic function has added, and a restarted rank lacks that. "
                "If the training depends on it, make it inside the function",
                changed.path.removeprefix("__main__."),
            )

    def _is_outer(self, operation: str, name: str) -> bool:
        return operation.endswith("_GLOBAL") or (operation.endswith("_DEREF") and name in self._cells)

    def _read(self, name: str) -> object:
        with suppress(ValueError):  # an empty cell
            return self._cells[name].cell_contents if name in self._cells else self._globals.get(name)
        return None

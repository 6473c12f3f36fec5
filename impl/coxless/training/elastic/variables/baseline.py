"""The objects that a loop could reach when it began.

Each has a path, which names its counterpart when the function is entered again. So a change is restored in place, and
only what changed is restored.
"""

from __future__ import annotations

import argparse
import functools
import sys
import types
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor, nn

from coxless.training.elastic.variables.assigned import assigned_attributes
from coxless.training.elastic.variables.flow import is_module, variables_of
from coxless.training.elastic.variables.kinds import ATOMS, NUMERIC, Global, Kind, fields, is_script, kind_of
from coxless.training.elastic.variables.liveness import names_in, stored_in
from coxless.training.elastic.variables.snapshot import Snapshot, hides_changes
from coxless.training.elastic.variables.watched import LARGE_BYTES, Watched

_MOST_OBJECTS = 5000
"""That are watched below one variable."""
_NEAR_OBJECTS, _NEAR_ENTRIES = 100, 1000
"""So many objects below a variable, of up to this size, are compared at every step whatever that costs."""
_LONG, _LAST = 4096, 64
"""Of a container with more entries than the first, so many of the last are looked into."""

_Found = Iterator[tuple[str, Any]]
"""Paths and objects."""


class Baseline:
    """The objects below some variables, and which of them have changed since.

    Args:
        home: The package of the script.
        left_alone: Objects that are saved in another way.
    """

    def __init__(self, home: str, left_alone: Iterable[object]) -> None:
        self.objects: dict[str, Any] = {}
        self.paths: dict[int, str] = {}
        self.watched: dict[str, Watched] = {}
        self._changed: dict[str, Watched] = {}
        self._home = home
        self._snapshots: list[Snapshot] = []
        self._visited: set[object] = set()
        self._left_alone: set[int] = set()
        self._codes: set[types.CodeType] = set()
        for number, each in enumerate(left_alone):
            self._leave_alone(each)
            self.name(f"<tracked {number}>", each)

    def name(self, path: str, value: Any) -> None:
        """Lets trees refer to an object."""
        self.objects[path] = value
        self.paths.setdefault(id(value), path)

    def add(self, path: str, value: Any, *, outlives: bool, written: bool = False) -> None:
        """Watches a value and what can be reached from it. written: even if it is a large array."""
        roots = deque([(path, value, outlives, written)])
        while roots:
            path, value, outlives, written = roots.popleft()
            for reached, each in self._walk(path, value, outlives, written):
                roots.append((reached, each, outlives or not reached.startswith(path), False))

    def add_globals(self, code: types.CodeType, namespace: dict[str, Any], written: Collection[str]) -> None:
        """Watches the globals that some code names, and those that the script's functions among them name.

        Those that are the variables of a script's top level are left to the caller, who knows which are live.
        """
        own = {f"{namespace.get('__name__')}.{name}" for name in variables_of(code)} if is_module(code) else ()
        for path, value in self._globals(code, namespace):
            if path in own:
                continue
            self.add(path, value, outlives=True, written=path.rpartition(".")[2] in written)

    def add_assigned_attributes(self) -> None:
        """Watches what the code that was found so far assigns within the modules and loaders that were found."""
        whole = {id(each.value) for each in self.watched.values()}
        for path, part, keys in assigned_attributes(self.objects, self._codes, self._is_own):
            if id(part) not in whole:
                self.watched[path] = Watched(path, part, outlives=True, only=keys)

    def changes(self, *, exactly: bool) -> Iterable[Watched]:
        """The objects that have changed at some time. exactly: compare large structures too, whatever that costs."""
        if not self._snapshots or not all(map(Snapshot.holds if exactly else Snapshot.seems_to_hold, self._snapshots)):
            self._find_changes()
        return self._changed.values()

    def mark(self, path: str) -> Watched:
        """Lets an object count as changed from now on."""
        self._changed[path] = self.watched[path]
        self._snapshots = []
        return self.watched[path]

    def to_rewind(self) -> list[Watched]:
        """The objects that have changed, and that another entry may meet again."""
        return [each for each in self.watched.values() if each.outlives and each.has_changed() and self._is_ours(each)]

    @functools.cached_property
    def modules(self) -> dict[str, nn.Module]:
        """The modules, by path."""
        return {path: each for path, each in self.objects.items() if issubclass(type(each), nn.Module)}

    @functools.cached_property
    def weights(self) -> dict[int, tuple[str, str, Tensor]]:
        """For the address of each parameter and buffer: the path of its module, its name, and itself."""
        return {
            each.data_ptr(): (path, name, each)
            for path, module in reversed(self.modules.items())
            if self.paths[id(module)] == path
            for name, each in chain(module.named_parameters(), module.named_buffers())
            if type(each) in (Tensor, nn.Parameter) and each.layout is torch.strided and each.data_ptr()
        }

    def _is_ours(self, watched: Watched) -> bool:
        """What `state_dict()` gives changes with its module, and is restored with it."""
        if watched.kind is Kind.TENSOR and watched.value.data_ptr() in self.weights:
            return False
        return id(watched.value) not in self._left_alone or isinstance(watched.value, nn.Module)

    def _find_changes(self) -> None:
        near, bulk = list[Any](), list[Any]()
        for path, each in self.watched.items():
            if path in self._changed or not self._is_ours(each):
                continue
            if each.has_changed() or (hides_changes(each.value) and each.value.nbytes <= LARGE_BYTES):
                self._changed[path] = each
            else:
                (bulk if each.bulk else near).append(each.value)
        self._snapshots = [Snapshot(near, always=True), Snapshot(bulk)]

    def _leave_alone(self, owner: object) -> None:
        self._left_alone.add(id(owner))
        if isinstance(owner, torch.optim.Optimizer):
            for group in owner.param_groups:
                self._left_alone.update(map(id, [owner.param_groups, owner.state, group, *group["params"]]))

    def _walk(self, path: str, value: Any, outlives: bool, written: bool) -> _Found:
        """Watches the data below a value, breadth first. Yields what the code among it can reach."""
        waiting = deque([(path, value)])
        found = 0
        while waiting and found < _MOST_OBJECTS:
            path, value = waiting.popleft()
            cls = type(value)
            kind = kind_of(cls)
            if kind is Kind.ATOM or (kind is Kind.CONSTANT and cls is not torch.device):
                continue
            if cls is Global and path in self.objects:
                continue
            self.name(path, value)
            if issubclass(cls, torch.optim.Optimizer):
                self._leave_alone(value)
            module = issubclass(cls, nn.Module)
            if id(value) in self._visited or (id(value) in self._left_alone and not module):
                continue
            self._visited.add(id(value))
            if self._is_watched(value, kind, written):
                found += 1
                self.watched[path] = watched = Watched(path, value, outlives=outlives)
                size = value.nbytes // 256 if kind is Kind.ARRAY else 0 if kind in NUMERIC else len(watched.before)
                watched.bulk = not written and (found > _NEAR_OBJECTS or size > _NEAR_ENTRIES)
                if not module or path == "self":
                    waiting.extend(_entries(path, value, kind))
            elif kind is Kind.TUPLE:
                waiting.extend(_entries(path, value, kind))
            if kind in (Kind.OPAQUE, Kind.OBJECT):
                yield from self._reached_by_code(path, value, kind)

    def _is_watched(self, value: Any, kind: Kind, written: bool) -> bool:
        match kind:
            case Kind.TENSOR:
                return value.layout is torch.strided and not value.is_meta and not value.is_nested
            case Kind.ARRAY:
                return not value.dtype.hasobject and (written or value.nbytes <= LARGE_BYTES)
            case Kind.OBJECT:
                # An object of a library that holds more than numbers and containers is some client, not a meter.
                return self._is_own(type(value)) or not any(
                    kind_of(type(each)) in (Kind.OPAQUE, Kind.REPORTER) and not callable(each)
                    for each in fields(value).values()
                )
            case Kind.OPAQUE if issubclass(type(value), type):
                return self._is_own(value) and kind_of(value) is Kind.OBJECT
            case Kind.OPAQUE:
                return issubclass(type(value), nn.Module) and self._is_own(type(value))
        return kind in (Kind.COLLECTION, Kind.MAPPING, Kind.CELL, Kind.GENERATOR)

    def _is_own(self, cls: type) -> bool:
        module = sys.modules.get(cls.__module__)
        return (
            cls in (types.SimpleNamespace, argparse.Namespace) or module is None or is_script(vars(module), self._home)
        )

    def _reached_by_code(self, path: str, value: Any, kind: Kind) -> _Found:
        """What a call of the value, or of one of its methods, can change."""
        cls = type(value)
        if cls is types.FunctionType:
            code = value.__code__
            if is_script(value.__globals__, self._home):
                for name, cell in zip(code.co_freevars, value.__closure__ or (), strict=True):
                    stored = name in stored_in(code, attributes=False)
                    yield f"{path}.<{name}>", cell if stored else fields(cell).get("cell_contents")
                yield f"{path}.__defaults__", value.__defaults__
                yield f"{path}.__dict__", vars(value) or None
                yield from self._globals(code, value.__globals__)
            yield f"{path}.__wrapped__", vars(value).get("__wrapped__")  # `@torch.no_grad()`
        elif cls in (types.MethodType, types.BuiltinMethodType):
            yield f"{path}.__self__", value.__self__
        elif cls in (staticmethod, classmethod):
            yield f"{path}.__func__", value.__func__
        elif cls is functools.partial:
            yield from ((f"{path}.{name}", getattr(value, name)) for name in ("func", "args", "keywords"))
        elif cls is nn.parallel.DistributedDataParallel:
            yield f"{path}.module", value.module
        elif kind is Kind.OBJECT:
            for each in cls.__mro__:
                if id(each) not in self._visited and self._is_own(each):
                    yield f"{each.__module__}.{each.__qualname__}", each

    def _globals(self, code: types.CodeType, namespace: dict[str, Any]) -> _Found:
        """The globals that the code names, also as attributes of the script's other modules."""
        self._codes.add(code)
        namespaces = [namespace]
        for each in namespaces:
            for name in names_in(code):
                value = each.get(name)
                if name in stored_in(code, attributes=each is not namespace):
                    yield Global(each, name).path, Global(each, name)
                if not issubclass(type(value), types.ModuleType):
                    yield f"{each.get('__name__')}.{name}", None if name.startswith("__") else value
                elif is_script(vars(value), self._home) and not any(vars(value) is known for known in namespaces):
                    namespaces.append(vars(value))


def _entries(path: str, value: Any, kind: Kind) -> _Found:
    if kind in NUMERIC or isinstance(value, set | frozenset):
        return
    listed = kind in (Kind.COLLECTION, Kind.TUPLE)
    size = len(value if listed else fields(value))
    entries = enumerate(value) if listed else fields(value).items()
    for number, (key, item) in enumerate(list(islice(entries, size - _LAST if size > _LONG else 0, None))):
        if type(item) in ATOMS or type(value) is Global:
            continue
        if listed or kind is Kind.MAPPING:
            yield f"{path}[{key!r}]" if _has_stable_repr(key) else f"{path}[#{number}]", item
        elif kind is not Kind.OPAQUE or callable(item) or not key.startswith("__" if isinstance(value, type) else "_"):
            yield f"{path}.{key}", item
    if kind in (Kind.COLLECTION, Kind.MAPPING) and type(value).__dictoffset__:
        yield f"{path}.__dict__", vars(value)


def _has_stable_repr(key: object) -> bool:
    return type(key) in ATOMS or (type(key) is tuple and all(map(_has_stable_repr, key)))

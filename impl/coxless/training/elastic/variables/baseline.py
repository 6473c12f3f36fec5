"""The objects that a loop could reach when it began.

Each has a path, such as `self.history['loss']`, which names its counterpart when the function is entered again. So a
change is restored in place, and only what changed is restored.
"""

from __future__ import annotations

import functools
import sys
import types
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor, nn

from coxless.training.elastic.variables import numbers
from coxless.training.elastic.variables.kinds import ATOMS, Kind, contents, fields, fill, is_script, kind_of
from coxless.training.elastic.variables.liveness import names_in
from coxless.training.elastic.variables.snapshot import Snapshot, fingerprint, same

LARGE_BYTES = 1 << 20
"""A larger array is taken for data, unless the loop assigns to its items. Of a larger tensor no copy is kept."""
_MOST_OBJECTS = 5000
"""That are watched below one variable."""
_LONG, _LAST = 4096, 64
"""Of a container with more entries than the first, so many of the last are looked into."""
_NUMERIC = (Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)


@dataclass(eq=False)
class Watched:
    """A mutable object, and what it held when the loop began."""

    path: str
    value: Any
    outlives: bool
    """It may have been made before the function was entered."""
    is_namespace: bool = False
    """It holds the globals of a module."""
    keys: set[Any] = field(default_factory=set)
    """The fields that have changed at some time."""
    whole: bool = False
    """It is restored as a whole, not field by field."""

    def __post_init__(self) -> None:
        self.kind = kind_of(type(self.value))
        self.before: Any = fingerprint(self.value) if self.kind in _NUMERIC else list(contents(self.value))
        small = self.kind is Kind.TENSOR and self.value.nbytes <= LARGE_BYTES
        self._copy = self.value.detach().clone() if small and self.outlives else None

    @functools.cached_property
    def fields_before(self) -> dict[Any, Any]:
        """The `fields` that it had."""
        return dict(zip(self.before[::2], self.before[1::2], strict=True))

    def has_changed(self) -> bool:
        """Whether it holds something else now."""
        if self.kind in _NUMERIC:
            return bool(fingerprint(self.value) != self.before)
        return not same(contents(self.value), self.before)

    def rewind(self) -> None:
        """Puts back what it held."""
        value = self.value
        if self.kind is Kind.TENSOR:
            if self._copy is not None and self._copy.shape == value.shape:
                overwrite(value, self._copy)
        elif self.kind is Kind.ARRAY:
            overwrite(value, sys.modules["numpy"].frombuffer(self.before, value.dtype).reshape(value.shape))
        elif self.kind is Kind.GENERATOR:
            numbers.set_generator_state(value, self.before)
        elif self.is_namespace or isinstance(value, type):
            for key in [key for key in fields(value) if key not in self.fields_before and not is_special(key)]:
                value.pop(key) if self.is_namespace else delattr(value, key)
            for key, item in self.fields_before.items():
                if not is_special(key) and (key not in fields(value) or fields(value)[key] is not item):
                    value.__setitem__(key, item) if self.is_namespace else setattr(value, key, item)
        else:
            fill(value, self.before)


def is_special(key: object) -> bool:
    """Whether it is a field that the interpreter keeps, such as `__warningregistry__`."""
    return isinstance(key, str) and key.startswith("__") and key.endswith("__")


def overwrite(target: Any, source: Any) -> None:
    """Gives a tensor, an array or a generator the state of another."""
    if isinstance(target, Tensor):
        with torch.inference_mode(target.is_inference()), torch.no_grad():
            if (target.shape, target.dtype) == (source.shape, source.dtype):
                target.copy_(source)
            else:
                target.data = source.to(target.device)
    elif kind_of(type(target)) is Kind.ARRAY:
        if target.flags.writeable:  # Else it is a view, and has changed with its base.
            target[...] = source
    else:
        numbers.set_generator_state(target, numbers.generator_state(source))


class Baseline:
    """The objects below some variables, and which of them have changed since."""

    def __init__(self, home: str, left_alone: Iterable[object]) -> None:
        self.objects: dict[str, Any] = {}
        self.paths: dict[int, str] = {}
        self.watched: dict[str, Watched] = {}
        self.changed: dict[str, Watched] = {}
        self._home = home
        self._named: set[tuple[int, str]] = set()
        self._snapshots: dict[str, Snapshot] = {}
        self._left_alone: set[int] = set()
        for number, each in enumerate(left_alone):
            self._leave_alone(each)
            self.name(f"<tracked {number}>", each)

    def name(self, path: str, value: Any) -> bool:
        """Lets trees refer to an object. Returns whether it is new."""
        self.objects[path] = value
        return self.paths.setdefault(id(value), path) is path

    def add(self, path: str, value: Any, *, outlives: bool, written: bool = False) -> None:
        """Watches a variable's value and what can be reached from it. written: even if it is a large array."""
        self._walk([(path, value)], outlives, written)

    def add_globals(self, code: types.CodeType, namespace: dict[str, Any], written: Iterable[str]) -> None:
        """Watches the globals that some code names, and those that the script's functions among them name."""
        written = set(written)
        for path, value in self._globals(names_in(code), namespace):
            self._walk([(path, value)], True, path.rpartition(".")[2] in written)

    def changes(self) -> Iterable[Watched]:
        """The objects that have changed at some time."""
        if not self._snapshots:
            self._group()
            self._find_changes(self.watched.values())
        elif not all(map(Snapshot.seems_to_hold, self._snapshots.values())):
            self._find_changes(self.watched.values())
        return self.changed.values()

    def mark(self, watched: Watched) -> None:
        """Notes that an object counts as changed."""
        self.changed[watched.path] = watched
        self._snapshots = {}

    def to_rewind(self) -> list[Watched]:
        """The objects that have changed, and that another entry may meet again."""
        return [each for each in self.watched.values() if each.outlives and each.has_changed()]

    @functools.cached_property
    def modules(self) -> dict[str, nn.Module]:
        """The modules, by path."""
        return {path: each for path, each in self.objects.items() if isinstance(each, nn.Module)}

    @functools.cached_property
    def weights(self) -> dict[int, tuple[str, str, Tensor]]:
        """For the address of each parameter and buffer: the path of its module, its name, and itself."""
        return {
            each.data_ptr(): (path, name, each)
            for path, module in reversed(self.modules.items())
            for name, each in chain(module.named_parameters(), module.named_buffers())
            if type(each) in (Tensor, nn.Parameter) and each.layout is torch.strided and each.numel()
        }

    def _find_changes(self, candidates: Iterable[Watched]) -> None:
        for each in candidates:
            if each.path not in self.changed and each.has_changed():
                # What `state_dict()` gives changes with the module, and is restored with it.
                if each.kind is Kind.TENSOR and each.value.data_ptr() in self.weights:
                    self._left_alone.add(id(each.value))
                else:
                    self.changed[each.path] = each
        self.watched = {path: each for path, each in self.watched.items() if id(each.value) not in self._left_alone}
        self._group()

    def _group(self) -> None:
        """Keeps the bulk of a large structure apart, so that the rest is compared at every step."""
        groups: dict[str, list[Any]] = {"near": [], "bulk": []}
        for each in self.watched.values():
            if each.path not in self.changed:
                groups["bulk" if each.path in self._bulk else "near"].append(each.value)
        self._snapshots = {name: Snapshot(objects) for name, objects in groups.items()}

    @functools.cached_property
    def _bulk(self) -> set[str]:
        return set()

    def _leave_alone(self, owner: object) -> None:
        self._left_alone.add(id(owner))
        if isinstance(owner, torch.optim.Optimizer):
            for group in owner.param_groups:
                self._left_alone.update(map(id, [owner.param_groups, owner.state, group, *group["params"]]))

    def _walk(self, start: Iterable[tuple[str, Any]], outlives: bool, written: bool) -> None:
        waiting = deque(start)
        found = 0
        while waiting and found < _MOST_OBJECTS:
            path, value = waiting.popleft()
            kind = kind_of(type(value))
            if kind is Kind.ATOM or (kind is Kind.CONSTANT and not isinstance(value, torch.device)):
                continue
            if isinstance(value, torch.optim.Optimizer):
                self._leave_alone(value)
            if not self.name(path, value) or id(value) in self._left_alone:
                continue
            if self._is_watched(value, kind, written):
                found += 1
                self.watched[path] = watched = Watched(path, value, outlives)
                size = value.nbytes // 256 if kind is Kind.ARRAY else 0 if kind in _NUMERIC else len(watched.before)
                if found > 100 or size > 1000:
                    self._bulk.add(path)
                waiting.extend(self._entries(path, value, kind))
            elif kind is Kind.TUPLE:
                waiting.extend(self._entries(path, value, kind))
            for each in self._reached_by_code(path, value, kind):
                self._walk([each], outlives or not each[0].startswith(path), False)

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
            case Kind.OPAQUE:
                return isinstance(value, type) and self._is_own(value)
        return kind in (Kind.COLLECTION, Kind.MAPPING, Kind.CELL, Kind.GENERATOR)

    def _is_own(self, cls: type) -> bool:
        module = sys.modules.get(cls.__module__)
        return cls in (types.SimpleNamespace, sys.modules["argparse"].Namespace) or (
            module is None or is_script(vars(module), self._home)
        )

    def _entries(self, path: str, value: Any, kind: Kind) -> Iterator[tuple[str, Any]]:
        if kind in _NUMERIC or isinstance(value, set | frozenset):
            return
        listed = kind in (Kind.COLLECTION, Kind.TUPLE)
        size = len(value if listed else fields(value))
        entries = enumerate(value) if listed else fields(value).items()
        for number, (key, item) in enumerate(islice(entries, size - _LAST if size > _LONG else 0, None)):
            if type(item) in ATOMS:
                continue
            if listed or kind is Kind.MAPPING:
                yield f"{path}[{key!r}]" if _has_stable_repr(key) else f"{path}[#{number}]", item
            elif not is_special(key) or isinstance(item, types.FunctionType):
                yield f"{path}.{key}", item

    def _reached_by_code(self, path: str, value: Any, kind: Kind) -> Iterator[tuple[str, Any]]:
        """What a call of the value, or of one of its methods, can change."""
        if isinstance(value, types.FunctionType):
            if is_script(value.__globals__, self._home):
                for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
                    yield f"{path}.<{name}>", cell
                if value.__defaults__:
                    yield f"{path}.__defaults__", value.__defaults__
                yield f"{path}.__dict__", vars(value)
                yield from self._globals(names_in(value.__code__), value.__globals__)
            if wrapped := vars(value).get("__wrapped__"):  # `@torch.no_grad()`
                yield f"{path}.__wrapped__", wrapped
        elif isinstance(value, types.MethodType | types.BuiltinMethodType):
            yield f"{path}.__self__", value.__self__
        elif isinstance(value, staticmethod | classmethod):
            yield f"{path}.__func__", value.__func__
        elif isinstance(value, functools.partial):
            yield from ((f"{path}.{name}", getattr(value, name)) for name in ("func", "args", "keywords"))
        elif kind is Kind.OBJECT:
            for cls in type(value).__mro__:
                if id(cls) not in self.paths and self._is_own(cls):
                    yield f"<class {cls.__module__}.{cls.__qualname__}>", cls

    def _globals(self, names: tuple[str, ...], namespace: dict[str, Any]) -> Iterator[tuple[str, Any]]:
        module = namespace.get("__name__")
        if self.name(path := f"<module {module}>", namespace):
            self.watched[path] = Watched(path, namespace, outlives=True, is_namespace=True)
        for name in names:
            if name not in namespace or is_special(name):
                continue
            value = namespace[name]
            if isinstance(value, types.ModuleType):
                if (id(value), str(names)) not in self._named and is_script(vars(value), self._home):
                    self._named.add((id(value), str(names)))
                    yield from self._globals(names, vars(value))
            elif (id(namespace), name) not in self._named:
                self._named.add((id(namespace), name))
                yield f"{module}.{name}", value


def _has_stable_repr(key: object) -> bool:
    return type(key) in ATOMS or (type(key) is tuple and all(map(_has_stable_repr, key)))

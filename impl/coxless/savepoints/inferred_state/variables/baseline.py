"""The objects that a loop could reach when it began.

Each has a path, which names its counterpart after a restart. So a change is restored in place, and
only what changed is restored.
"""

import ast
import functools
import gc
import itertools
import os
import re
import sys
import types
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from coxless._internal.introspection.bytecode import stored_in
from coxless._internal.pytorch.private import (
    BUFFERS,
    CHILDREN,
    MODULE_HOOKS,
    PARAMETERS,
    WRAPPED,
    children_of,
    unwrapped,
    without_wrappers,
)
from coxless._internal.trees.bits import storage_of
from coxless.protocol.variables import path_variable
from coxless.savepoints._internal.introspection.kinds import (
    ATOMS,
    MAPPINGS,
    NUMERIC,
    SETS,
    WEAK,
    Global,
    Globals,
    Kind,
    contents,
    fields,
    has_dict,
    kind_of,
    may_be_address,
)
from coxless.savepoints._internal.introspection.libraries import Without, is_framework, is_script
from coxless.savepoints.inferred_state.script.flow import is_module, variables_of
from coxless.savepoints.inferred_state.script.liveness import names_in, strings_in
from coxless.savepoints.inferred_state.variables.bookkeeping import bookkeeping, has_parts, is_among, process_generators
from coxless.savepoints.inferred_state.variables.bulk.copies import LONG, ShallowCopy
from coxless.savepoints.inferred_state.variables.bulk.memory import Integers
from coxless.savepoints.inferred_state.variables.watched import LARGE_BYTES, Watched

_BULK, _MANY = 4096, 50_000
"""The items of a container are known by checksums if they weigh more than the first, or all so far than the second."""
_CONTAINERS = (Kind.COLLECTION, Kind.MAPPING, Kind.TUPLE)
_LAST_STEP = re.compile(r"(?P<owner>.+)(\.(?P<name>\w+)|\[(?P<key>\d+|'[^'\\]*')\])")
_WRAPPER = ".<wrapper>"
_PLAIN = ("argparse", "types")
_OTHER_HOOKS = "its hooks: register them where it is built"
_CACHE = 'a functools cache: if it may begin empty, give the function the attribute not_carried = ("cache",)'
_ENVIRONMENT = "an environment variable: use a variable of the script"
_LAZY = "a lazy import that the loop has resolved: use it before the loop, or import it without `lazy`"

_Found = Iterator[tuple[str, Any]]
"""Paths and objects."""


class Baseline:
    """The objects below some variables, and which of them have changed since.

    Args:
        home: The package of the script.
        left_alone: Objects that are saved in another way. Of a module, a loader and the like, that is only a part.

    Attributes:
        objects: All that were reached, by path.
        bulk: The `contents` of the containers whose items have no paths and no copies, by path.
        unordered: The same for sets, whose items have no place that another process could find.
        outliving: The ids of those that the roots, the globals or the arguments reach, and not only local variables.
    """

    def __init__(self, home: str, left_alone: Iterable[object]) -> None:
        self.objects: dict[str, Any] = {}
        self.paths: dict[int, str] = {}
        self.watched: dict[int, Watched] = {}
        self.bulk: dict[str, list[Any]] = {}
        self.unordered: dict[str, list[Any]] = {}
        self.outliving: set[int] = set()
        self.left_alone = set(map(id, process_generators()))
        self._changed: dict[int, Watched] = {}
        self._home, self._weight = home, 0.0
        self._visited: set[int] = set()
        self._probes: dict[str, tuple[str, Callable[[], object], object]] = {}
        self._copies: dict[str, ShallowCopy] = {}
        """Of the long containers, and of those in `bulk`."""
        self._classes: dict[int, type] = {}
        """Those whose bases have been looked at."""
        self._tracked: set[int] = set()
        self._computed: dict[int, dict[str, Any]] = {}
        self._variables: set[str] = set()
        self._without: dict[int, frozenset[str]] = defaultdict(frozenset)
        self._deferred: list[tuple[str, Any, bool]] | None = None
        for number, each in enumerate(left_alone):
            if type(each) is Without:
                self._without[id(each.owner)] |= frozenset(each.names)
                if each.is_tracked:
                    self.left_alone.discard(id(each.owner))
                continue
            self.name(f"<tracked {number}>", each)
            if isinstance(each, nn.Module):
                self._tracked.update(map(id, each.modules()))
            elif not has_parts(each):
                self.left_alone.add(id(each))
            self._leave_groups_alone(each)

    def name(self, path: str, value: Any) -> str:
        """Registers an object under a path, by which trees can refer to it. Returns the path, made unique."""
        while self.objects.setdefault(path, value) is not value:  # The variable `model` is DDP, the root its module.
            path += "'"
        self.paths.setdefault(id(value), path)
        return path

    def add(self, path: str, value: Any, *, outlives: bool) -> None:
        """Watches a value and what can be reached from it."""
        roots = deque([(path, value, outlives)])
        while roots:
            path, value, outlives = roots.popleft()
            for reached, each in self._walk(path, value, outlives):
                roots.append((reached, each, outlives or not reached.startswith(path)))

    def add_globals(self, code: types.CodeType, namespace: dict[str, Any]) -> None:
        """Watches the globals that some code names, and those that the functions among them name.

        Those that are the variables of a script's top level are left to the caller, who knows which are live.
        """
        own = {f"{namespace.get('__name__')}.{name}" for name in variables_of(code)} if is_module(code) else ()
        self._variables.update(own)
        for path, value in self._globals(code, namespace):
            if path not in own:
                self.add(path, value, outlives=True)

    def add_computed_globals(self) -> None:
        """Watches all other globals of the modules in which the code so far may compute a name, as for `globals()`."""
        for namespace in list(self._computed.values()):
            module, whole = namespace.get("__name__"), Globals(namespace)
            known = {path.removeprefix("global ") for path, each in self.objects.items() if type(each) is Global}
            own = {path.rpartition(".")[2] for path in known | self._variables if path.rpartition(".")[0] == module}
            ignored = frozenset({"__*", *own})
            self.watched[id(whole)] = Watched(self.name(f"<{module}>", whole), whole, outlives=True, ignored=ignored)
            for name, value in list(namespace.items()):
                if not is_among(name, ignored) and kind_of(type(value)) not in (Kind.OPAQUE, Kind.NATIVE):
                    self.add(f"{module}.{name}", value, outlives=True)

    def defer_insides(self) -> None:
        """Until `add_insides`, stops at modules, loaders and the objects of libraries.

        What a variable names too then has the variable's name for a path, in warnings and in older checkpoints.
        """
        self._deferred = []

    def add_insides(self) -> None:
        """Watches what `defer_insides` has left out."""
        deferred, self._deferred = self._deferred or [], None
        for path, value, outlives in deferred:
            self.add(path, value, outlives=outlives)

    def keep_copies(self) -> None:
        """Copies the arrays and the small tensors, so that they can be rewound too. Call it before any changes."""
        for each in self.watched.values():
            each.keep_copy()

    def drop_copies(self) -> None:
        """Undoes `keep_copies`."""
        for each in self.watched.values():
            each.drop_copy()

    def changes(self) -> list[Watched]:
        """The objects that have changed at some time."""
        for key, each in self.watched.items():
            if key not in self._changed and each.has_changed() and self._is_ours(each):
                self._changed[key] = each
        return list(self._changed.values())

    @property
    def changed(self) -> Iterable[int]:
        """The ids of the objects that `changes` has found so far."""
        return self._changed.keys()

    def lost_changes(self) -> dict[str, str]:
        """What has changed and can only be named, by path: hooks, caches, environment variables and lazy imports."""
        return {path: what for path, (what, read, first) in self._probes.items() if read() != first}

    def _probe(self, path: str, what: str, read: Callable[[], object]) -> None:
        self._probes[path] = what, read, read()

    def find(self, path: str) -> Any:
        """The object of a path, or None. Older releases gave paths to bulk items, and other ones within modules."""
        if path not in self.objects and (plain := without_wrappers(path)) in self.objects:
            path = plain
        if path in self.objects or not (step := _LAST_STEP.fullmatch(path)):
            return self.objects.get(path)
        owner = self.find(step["owner"])
        kind, key = kind_of(type(owner)), step["name"] or ast.literal_eval(step["key"])
        if kind in _CONTAINERS and kind is not Kind.MAPPING:
            items = self.bulk.get(self.paths.get(id(owner), ""), contents(owner))
            return items[key] if type(key) is int and key < len(items) else None
        if kind is Kind.MODULE and key in children_of(owner):
            return children_of(owner)[key]
        if kind is Kind.MODULE and key in WRAPPED:
            return owner
        return fields(owner).get(key) if kind in (Kind.MAPPING, Kind.OBJECT, Kind.MODULE) else None

    def mark(self, path: str) -> Watched | None:
        """Lets an object count as changed from now on. None if it is not watched."""
        if (value := self.find(path)) is not None and path not in self.objects and id(value) not in self._visited:
            self.add(path, value, outlives=False)
        watched = self.watched.get(id(value))
        return watched and self._changed.setdefault(id(value), watched)

    def to_rewind(self) -> list[Watched]:
        """The `outliving` objects that may have changed."""
        watched = self.watched.values()
        return [each for each in watched if each.outlives and each.may_have_changed() and self._is_ours(each)]

    @functools.cached_property
    def modules(self) -> dict[str, nn.Module]:
        """The modules that lie within no other, by path."""
        found = {self.paths[id(each)]: each for each in self.objects.values() if kind_of(type(each)) is Kind.MODULE}
        inner = {id(child) for each in found.values() for child in children_of(each).values()}
        return {path: each for path, each in found.items() if id(each) not in inner}

    @functools.cached_property
    def weights(self) -> dict[int, tuple[str, str, Tensor]]:
        """For the address of each parameter and buffer: the path of its module, its name, and itself."""
        return {
            each.data_ptr(): (path, name, each)
            for path, module in reversed(self.modules.items())
            for name, each in itertools.chain(module.named_parameters(), module.named_buffers())
            if id(each) in self.paths or id(module) in self._tracked or id(module) not in self.watched
            if type(each) in (Tensor, nn.Parameter) and storage_of(each)
        }

    @functools.cached_property
    def addresses(self) -> dict[int, list[Any]]:
        """The tree for the `id` of each object, layer, parameter and buffer."""
        trees: dict[int, list[Any]] = {}
        for path, module in self.modules.items():
            trees |= {id(each): ["id", ["submodule", path, name]] for name, each in module.named_modules()}
            for name, each in itertools.chain(module.named_parameters(), module.named_buffers()):
                trees[id(each)] = ["id", ["weight", path, name, True]]
        return trees | {key: ["id", ["at", path]] for key, path in self.paths.items()}

    def item(self, value: Any) -> tuple[str, int] | None:
        """Where the value is in `bulk`."""
        for path in self.bulk:
            if (index := self._copies[path].index(value)) is not None:
                return path, index
        return None

    def indices(self, path: str, values: list[Any]) -> Integers:
        """Where each value is in `bulk[path]`, or -1."""
        return self._copies[path].indices(values)

    def _is_ours(self, watched: Watched) -> bool:
        """What `state_dict()` gives changes with its module, and is restored with it."""
        if watched.kind is Kind.TENSOR and storage_of(watched.value) and watched.value.data_ptr() in self.weights:
            return False
        return id(watched.value) not in self.left_alone

    def _leave_groups_alone(self, owner: Any) -> None:
        if issubclass(type(owner), torch.optim.Optimizer):
            for group in owner.param_groups:
                self.left_alone.update(map(id, [owner.param_groups, owner.state, group, *group["params"]]))

    def _walk(self, path: str, value: Any, outlives: bool) -> _Found:
        """Watches the data below a value, breadth first. Yields what the code among it can reach."""
        waiting = deque([(path, value)])
        while waiting:
            path, value = waiting.popleft()
            cls, key = type(value), id(value)
            kind = kind_of(cls)
            if kind is Kind.ATOM or (kind is Kind.CONSTANT and cls is not torch.device):
                continue
            if cls is Global and path in self.objects:
                continue
            if kind is Kind.MODULE and _WRAPPER not in path and (inner := unwrapped(value)) is not value:
                waiting.extendleft([(path + _WRAPPER, value), (path, inner)])  # its paths stay if the user compiles it
                continue
            path = self.name(path, value)
            self._leave_groups_alone(value)
            if key in self.left_alone or key in (self.outliving if outlives else self._visited):
                continue
            if self._deferred is not None and self._has_insides(value, kind):
                self._deferred.append((path, value, outlives))
                continue
            self._visited.add(key)
            if outlives:
                self.outliving.add(key)
            ignored = frozenset[str]()
            if kind in (Kind.OBJECT, Kind.MODULE, Kind.OPAQUE):
                ignored = bookkeeping(value, tracked=key in self._tracked)
                ignored = ignored | self._without[key] if key in self._without else ignored
            is_watched = self._is_watched(value, kind)
            if is_watched:
                first = self.watched[key].path if key in self.watched else path
                self.watched[key] = Watched(first, value, outlives=outlives, ignored=ignored)
            if (is_watched and kind not in NUMERIC) or kind is Kind.TUPLE:
                waiting.extend(self._entries(path, value, kind, ignored))
            if kind in (Kind.OPAQUE, Kind.OBJECT, Kind.MODULE):
                yield from self._reached_by_code(path, value, kind)

    def _has_insides(self, value: Any, kind: Kind) -> bool:
        cls = type(value)
        if kind is Kind.OBJECT and not issubclass(cls, Dataset | DataLoader | Sampler):
            return cls.__module__ not in _PLAIN and not is_script(_namespace(cls), self._home)
        if cls is types.FunctionType:
            return not is_framework(value.__globals__) and not is_script(value.__globals__, self._home)
        return kind in (Kind.OBJECT, Kind.MODULE)

    def _is_watched(self, value: Any, kind: Kind) -> bool:
        match kind:
            case Kind.TENSOR:
                return value.layout is torch.strided and not value.is_meta and not value.is_nested
            case Kind.ARRAY:
                return not value.dtype.hasobject and value.nbytes <= LARGE_BYTES and value.flags.writeable
            case Kind.OPAQUE if issubclass(type(value), type):
                return self._is_followed(_namespace(value)) and kind_of(value) in (Kind.OBJECT, Kind.MODULE)
        return kind in (Kind.COLLECTION, Kind.MAPPING, Kind.OBJECT, Kind.MODULE, Kind.CELL, Kind.GENERATOR)

    def _is_followed(self, namespace: dict[str, Any]) -> bool:
        return not is_framework(namespace) or is_script(namespace, self._home)

    def _entries(self, path: str, value: Any, kind: Kind, ignored: frozenset[str]) -> _Found:
        if kind in _CONTAINERS:
            yield from self._items(path, value)
            if has_dict(type(value)) and not isinstance(value, WEAK):
                yield f"{path}.__dict__", vars(value)
            if isinstance(value, defaultdict):
                yield f"{path}.default_factory", value.default_factory
        elif type(value) is not Global:
            has_parts = issubclass(type(value), DataLoader | type)
            for key, item in list(fields(value).items()):
                if key in ignored and not has_parts:
                    continue
                if type(item) not in ATOMS and (not is_among(key, ignored) or _is_part(value, key, item)):
                    yield f"{path}.{key}", item
        if kind is Kind.MODULE:
            yield from self._parts(path, value)

    def _items(self, path: str, container: Any) -> _Found:
        if type(container) is dict and not container:
            return
        own = self.paths[id(container)]
        if len(container) >= LONG:
            copy = self._copies[own] = ShallowCopy.of(container)
            items, inner = copy.items, copy.beyond_atoms
        else:
            items = list(contents(container))
            inner = [index for index, each in enumerate(items) if type(each) not in ATOMS]
        if not len(inner):
            return
        if isinstance(container, SETS):  # Its order differs between processes, so its items have no paths.
            self.unordered[own] = items
        elif self._is_bulk(map(items.__getitem__, inner)):
            if own not in self._copies:
                self._copies[own] = ShallowCopy.of(container)
            self.bulk[own] = self._copies[own].items
        elif isinstance(container, MAPPINGS):
            for number in dict.fromkeys(index // 2 for index in inner):
                key, item = items[2 * number : 2 * number + 2]
                if _has_stable_repr(key):
                    yield f"{path}[{key!r}]", item
                else:
                    yield from ((f"{path}[#{number}]", item), (f"{path}[#{number}].<key>", key))
        else:
            yield from ((f"{path}[{index}]", items[index]) for index in inner)

    def _parts(self, path: str, module: nn.Module) -> _Found:
        """The tables of a module: its layers, its hooks, and unless it is tracked its weights."""
        own = vars(module)
        tables = (CHILDREN,) if id(module) in self._tracked else (CHILDREN, PARAMETERS, BUFFERS)
        for name in tables:
            if isinstance(table := own.get(name), dict) and (
                table or isinstance(module, nn.ModuleList | nn.ModuleDict)
            ):
                if "_*" not in self.watched[id(module)].ignored:
                    outlives = id(module) in self.outliving
                    self.watched[id(table)] = Watched(self.name(f"{path}.{name}", table), table, outlives=outlives)
                yield from ((f"{path}.{key}", each) for key, each in table.items())
        for key, each in own[PARAMETERS].items() if isinstance(own.get(PARAMETERS), dict) else ():
            if type(each) is nn.Parameter:  # `weight.mask = ...`
                yield f"{path}.{key}.__dict__", vars(each)
        if id(module) not in self._tracked:
            self._probe(path, _OTHER_HOOKS, functools.partial(_hooks_of, module))
        for name in MODULE_HOOKS:
            if hooks := own.get(name):
                yield from ((f"{path}.{name}[#{number}]", each) for number, each in enumerate(hooks.values()))

    def _is_bulk(self, items: Iterable[Any]) -> bool:
        most, weight = _BULK if self._weight < _MANY else 8, 0.0
        for each in items:
            weight += _weight_of(each)
            if weight > most:
                return True
        self._weight += weight
        return False

    def _reached_by_code(self, path: str, value: Any, kind: Kind) -> _Found:
        """What a call of the value, or of one of its methods, can change."""
        cls = type(value)
        is_own_cache = cls is functools._lru_cache_wrapper and is_script(_namespace(value), self._home)
        if is_own_cache and "cache" not in bookkeeping(value, tracked=False):
            self._probe(path, _CACHE, value.cache_info)  # A hit counts too: the caller may change the result in place.
        if cls is types.FunctionType:
            code = value.__code__
            if self._is_followed(value.__globals__):
                for name, cell in zip(code.co_freevars, value.__closure__ or (), strict=True):
                    stored = name in stored_in(code, attributes=False)
                    yield f"{path}.<{name}>", cell if stored else fields(cell).get("cell_contents")
                yield f"{path}.__defaults__", value.__defaults__
                yield f"{path}.__kwdefaults__", value.__kwdefaults__
                yield f"{path}.__dict__", vars(value) if stored_in(code, attributes=True) else vars(value) or None
                yield from self._globals(code, value.__globals__)
            yield f"{path}.__wrapped__", vars(value).get("__wrapped__")  # `@torch.no_grad()`
        elif cls in (types.MethodType, types.BuiltinMethodType):
            yield f"{path}.__self__", value.__self__
            yield f"{path}.__func__", getattr(value, "__func__", None)
        elif cls is types.MappingProxyType:
            yield f"{path}.<mapping>", gc.get_referents(value)[0]
        elif cls in (staticmethod, classmethod, property, functools.partial, functools._lru_cache_wrapper):
            names = ("__func__", "fget", "fset", "func", "args", "keywords", "__wrapped__")
            yield from ((f"{path}.{name}", getattr(value, name, None)) for name in names)
        elif kind is not Kind.OPAQUE and id(cls) not in self.outliving and id(cls) not in self._classes:
            self._classes[id(cls)] = cls
            for each in cls.__mro__:
                if id(each) not in self._visited and self._is_followed(_namespace(each)):
                    yield f"{each.__module__}.{each.__qualname__}", each

    def _globals(self, code: types.CodeType, namespace: dict[str, Any]) -> _Found:
        """The globals that the code names, also in other modules. An installed module is followed within itself."""
        namespaces, is_own = [namespace], is_script(namespace, self._home)
        if is_own:
            self._probe_environment(code, namespace)
        for each in namespaces:
            if is_own and _computes_names(code, within=each is namespace) and is_script(each, self._home):
                self._computed[id(each)] = each
            for name in names_in(code):
                value = each.get(name, sys.modules.get(name) if each is namespace else None)  # `import` in a function
                if name in stored_in(code, attributes=each is not namespace):
                    yield Global(each, name).path, Global(each, name)
                if type(value) is types.LazyImportType:  # To resolve it here would run the module too early.
                    path = f"{each.get('__name__')}.{name}"
                    self._probe(path, _LAZY, functools.partial(self._may_have_state, each, name))
                elif issubclass(type(value), types.ModuleType):
                    other = object.__getattribute__(value, "__dict__")  # Past a lazy module's look-up, which loads it.
                    if is_own and self._is_followed(other) and not any(other is known for known in namespaces):
                        namespaces.append(other)
                elif is_own or not callable(value) or getattr(value, "__module__", None) == each.get("__name__"):
                    yield f"{each.get('__name__')}.{name}", None if name.startswith("__") else value

    def _may_have_state(self, namespace: dict[str, Any], name: str) -> bool:
        """Whether a lazy import has become something that would have been watched."""
        value = namespace.get(name)
        if issubclass(type(value), types.ModuleType):
            return self._is_followed(object.__getattribute__(value, "__dict__"))
        if issubclass(type(value), type | types.FunctionType):
            return self._is_followed(_namespace(value))
        is_plain = kind_of(type(value)) in (Kind.ATOM, Kind.CONSTANT, Kind.REPORTER)
        return not is_plain and type(value) not in (types.LazyImportType, types.BuiltinFunctionType)

    def _probe_environment(self, code: types.CodeType, namespace: dict[str, Any]) -> None:
        """Only the variables that the script spells out: libraries set others for their own process."""
        names = names_in(code)
        for word in sorted(strings_in(code).union(each for each in map(namespace.get, names) if type(each) is str)):
            if word.isidentifier() and (word.isupper() or "environ" in names):
                self._probe(f"os.environ[{word!r}]", _ENVIRONMENT, functools.partial(path_variable, word, os.environ))


def _namespace(cls: Any) -> dict[str, Any]:
    return getattr(sys.modules.get(cls.__module__), "__dict__", {})


def _computes_names(code: types.CodeType, *, within: bool) -> bool:
    """Whether it may assign a global without spelling its name: of its own module, or else of one that it names."""
    names = set(names_in(code))
    if within and not {"sys", "modules"} <= names:
        return bool(names & {"globals", "exec"})
    return bool(names & {"globals", "exec", "setattr", "vars", "__dict__"})


def _hooks_of(module: nn.Module) -> int:
    """Those of a framework do not count: it adds and drops them on demand, as for a lazy layer."""
    hooks = [each for name in MODULE_HOOKS for each in (vars(module).get(name) or {}).values()]
    return sum(not is_framework({"__name__": getattr(each, "__module__", "")}) for each in hooks)


def _is_part(owner: object, key: str, item: Any) -> bool:
    """Whether a loader's sampler or a class's `__call__` stands here: the attribute is not watched, its value is."""
    if issubclass(type(owner), DataLoader):
        return key in ("sampler", "batch_sampler")
    return issubclass(type(owner), type) and callable(item) and key not in ("__init__", "__new__")


def _weight_of(value: Any) -> float:
    """About how long it takes to watch it, in objects without entries."""
    kind = kind_of(type(value))
    if kind in _CONTAINERS:
        return 1 + len(value) / 64
    if kind in (Kind.TENSOR, Kind.ARRAY) and (kind is Kind.ARRAY or storage_of(value)) and value.nbytes <= LARGE_BYTES:
        return float(1 + value.nbytes / 16384)
    return kind is not Kind.ATOM


def _has_stable_repr(key: object) -> bool:
    return all(map(_has_stable_repr, key)) if type(key) is tuple else type(key) in ATOMS and not may_be_address(key)

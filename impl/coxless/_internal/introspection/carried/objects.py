"""The kinds of objects that a loop can reach, and cheap marks of their contents. No mark waits for a device."""

import argparse
import gc
import io
import operator
import random
import sys
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from enum import Enum, auto
from itertools import count, islice
from types import GeneratorType, MemberDescriptorType, ModuleType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from coxless._internal.introspection.frames import package_of
from coxless._internal.introspection.packages import belongs_to_process, in_packages, is_installed
from coxless._internal.pytorch.dtensors import local
from coxless._internal.pytorch.private import storage_id, version_of
from coxless._internal.trees.generators import is_generator, state_of

MISSING: Any = object()
PLAIN = (bool, int, float, complex, str, bytes, type(None))
OURS = ("coxless", "coxless_traces")
_CONTAINERS = (dict, list, tuple, set, deque, bytearray, frozendict)
_ITEMS = 32
"""A container is looked at in so many places."""
_DEPTH = 6
_IMMUTABLE = 1 << 8
"""The flag of a class that is written in C."""


class Kind(Enum):
    """How an object holds state."""

    FIXED = auto()
    """It has none that matters, such as a number, a path or a logger."""
    RANDOM = auto()
    ITERATOR = auto()
    ARRAY = auto()
    CONTAINER = auto()
    SCRIPT = auto()
    """An object, class or module of the script, in its attributes."""
    LIBRARY = auto()
    """A library's object, in its public attributes."""


def is_script(namespace: dict[str, Any], home: Collection[str]) -> bool:
    """Return whether these are the globals of a module that is not installed, or of one of the packages `home`."""
    package = package_of(namespace)
    if package in OURS or (package in sys.stdlib_module_names and "__file__" not in namespace):
        return False
    return package in home or not is_installed(namespace)


def is_script_class(cls: type, home: Collection[str]) -> bool:
    """Return whether the script has defined a class."""
    if cls.__flags__ & _IMMUTABLE or in_packages(cls.__module__, {"torch"}):
        return False
    module = sys.modules.get(cls.__module__)
    return module is None or cls.__module__ == "builtins" or is_script(vars(module), home)  # `exec` has no module


def kind_of(value: object, home: Collection[str]) -> Kind:
    """Return how `value` holds state. The packages `home` count as the script."""
    cls = type(value)
    numpy = sys.modules.get("numpy")
    if issubclass(cls, (*PLAIN, Enum)) or belongs_to_process(cls) or in_packages(cls.__module__, OURS):
        return Kind.FIXED
    if issubclass(cls, Tensor) or (numpy is not None and issubclass(cls, numpy.ndarray)):
        return Kind.ARRAY
    if issubclass(cls, _CONTAINERS):
        return Kind.CONTAINER
    if issubclass(cls, ModuleType):
        return Kind.SCRIPT if is_script(vars(value), home) else Kind.FIXED
    if isinstance(value, type):
        return Kind.SCRIPT if is_script_class(value, home) else Kind.FIXED
    if is_generator(value):
        return Kind.RANDOM
    if isinstance(value, io.IOBase):
        return Kind.FIXED if value.closed or value.writable() else Kind.ITERATOR
    if is_script_class(cls, home) or cls in (SimpleNamespace, argparse.Namespace):
        return Kind.SCRIPT
    if isinstance(value, GeneratorType) and (value.gi_running or value.gi_frame is None):
        return Kind.FIXED  # it hands on the loop's own items, or has ended
    if hasattr(cls, "__next__"):
        return Kind.ITERATOR
    return Kind.FIXED if in_packages(cls.__module__, sys.stdlib_module_names) else Kind.LIBRARY


def global_generators() -> list[object]:
    """Return the generators behind the functions of torch, `random` and `numpy.random`."""
    functions = [random.random, getattr(sys.modules.get("numpy.random"), "rand", None)]
    return [torch.default_generator, *torch.cuda.default_generators, *(getattr(f, "__self__", f) for f in functions)]


def attributes_of(value: object) -> dict[str, Any]:
    """Return the attributes that an object has itself, without running any of its code."""
    try:
        found = dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        found = {}
    for cls in type(value).__mro__:
        for name, each in vars(cls).items() if "__slots__" in vars(cls) else ():
            if isinstance(each, MemberDescriptorType):
                found[name] = attribute_of(value, name)
    return found


def attribute_of(value: Any, name: str) -> Any:
    """Return an attribute of an object or its class, or `MISSING`. A method or a property is returned as it is."""
    if isinstance(value, type):
        owners = value.__mro__
    else:
        owners = type(value).__mro__
        if type(value).__dictoffset__ and name in (own := object.__getattribute__(value, "__dict__")):
            return own[name]
    found = next((vars(cls)[name] for cls in owners if name in vars(cls)), MISSING)
    if isinstance(found, MemberDescriptorType) and not isinstance(value, type):
        return getattr(value, name, MISSING)
    if found is MISSING and isinstance(value, nn.Module):
        try:
            return nn.Module.__getattr__(value, name)
        except AttributeError:
            return MISSING
    return found


def item_of(container: Any, key: Any) -> Any:
    """Return an item of a dictionary or a sequence, or `MISSING`. A `defaultdict` gets no new one."""
    if isinstance(container, dict):
        return dict.get(container, key, MISSING)
    if isinstance(container, frozendict):
        return container.get(key, MISSING)
    if isinstance(container, list | tuple | deque) and type(key) is int and -len(container) <= key < len(container):
        return container[key]
    return MISSING


def keys_of(container: Any) -> list[Any]:
    """Return the keys or indices of a container's first items, and the last index of a long sequence."""
    if isinstance(container, dict | frozendict):
        return list(islice(container, _ITEMS))
    return (
        [] if isinstance(container, set) else [*range(min(len(container), _ITEMS)), *[-1] * (len(container) > _ITEMS)]
    )


def identity_mark(value: object) -> object:
    """Return a mark that stays equal while a variable has this value."""
    if isinstance(value, PLAIN):
        return value if value == value else "NaN"
    return MISSING, id(value)


def content_mark(value: Any, kind: Kind) -> object:
    """Return a mark that changes when the generator, iterator or array does, or the length of the container."""
    if kind is Kind.RANDOM:
        return state_of(value)
    if kind is Kind.ITERATOR:
        return _progress(value, 2)
    if kind is Kind.CONTAINER:
        return len(value)
    if not isinstance(value, Tensor):
        return value.flat[:: max(1, value.size // _ITEMS)].tobytes()
    if type(value) in (Tensor, nn.Parameter) and value.is_cpu:  # a write through `.data` or numpy has no version
        with suppress(RuntimeError):  # it is sparse or not contiguous, or its memory is freed
            if value.untyped_storage().size():
                sample = repr(value.detach().view(-1)[:: max(1, value.numel() // _ITEMS)].tolist())
                return sample if value.numel() <= _ITEMS else (version_of(value), sample)
    return None if is_lazy(value) else version_of(value)


def _progress(iterator: Any, depth: int) -> object:
    if isinstance(iterator, io.IOBase):
        raw = getattr(iterator, "buffer", iterator)
        return raw.tell() if not raw.closed and raw.seekable() else None
    parts = [*attributes_of(iterator).values(), *gc.get_referents(iterator)][:_ITEMS]
    inner = [_progress(each, depth - 1) for each in parts if depth and hasattr(type(each), "__next__")]
    frame = iterator.gi_frame if isinstance(iterator, GeneratorType) else None
    numbers = [identity_mark(each) for each in (parts if frame is None else frame.f_locals.values())]
    left = operator.length_hint(iterator) if type(iterator).__module__ == "builtins" else None
    return left, repr(iterator) if type(iterator) is count else None, numbers, inner


def _memory_of(tensor: Tensor) -> int | None:
    try:
        return storage_id(local(tensor))
    except RuntimeError, ValueError:  # it is sparse or lazy, or wraps other tensors
        return None


class Held:
    """The objects that are part of the training state: the roots, what they hold, and views of their tensors."""

    def __init__(self, roots: Iterable[object], home: Collection[str], alone: Iterable[object] = ()) -> None:
        """Looks into `roots`, and not into `alone`. The packages `home` count as the script."""
        self._objects: dict[int, object] = {}
        self._memory: set[int | None] = set()
        level, seen = [(each, True) for each in roots], set[int]()
        for _ in range(_DEPTH):
            inner: list[tuple[object, bool]] = []
            for value, whole in level:
                if type(value) not in PLAIN and id(value) not in seen:
                    seen.add(id(value))
                    inner += self._take(value, kind_of(value, home), whole=whole)
            level = inner
        for each in alone:
            self._add(each)

    def _take(self, value: Any, kind: Kind, *, whole: bool) -> list[tuple[object, bool]]:
        """Add one object, and return its parts. A generator or iterator counts only if its owner is saved `whole`."""
        if not whole and kind in (Kind.RANDOM, Kind.ITERATOR):
            return []
        self._add(value)
        if isinstance(value, nn.Module):
            modules = list(value.modules())
            for each in (*modules, *value.parameters(), *value.buffers()):
                self._add(each)
            return [
                (each, type(module).get_extra_state is not nn.Module.get_extra_state)
                for module in modules
                for name, each in vars(module).items()
                if name[0] != "_" and not isinstance(each, nn.Module)
            ]
        if kind is Kind.CONTAINER:
            items = value.values() if isinstance(value, dict | frozendict) else value
            return [(each, whole) for each in islice(items, 4096)]
        if kind in (Kind.SCRIPT, Kind.LIBRARY) and not isinstance(value, type | ModuleType):
            return [(each, whole) for each in attributes_of(value).values()]
        return []

    def _add(self, value: object) -> None:
        self._objects[id(value)] = value
        if isinstance(value, Tensor):
            self._memory.add(_memory_of(value))

    def __contains__(self, value: object) -> bool:
        if id(value) in self._objects:
            return True
        return isinstance(value, Tensor) and (memory := _memory_of(value)) is not None and memory in self._memory


def draws_from(iterator: object, sources: Collection[object], depth: int = 4) -> bool:
    """Return whether an iterator holds one of these `sources`, or is a generator that names one."""
    parts = gc.get_referents(iterator)
    if isinstance(iterator, GeneratorType) and (frame := iterator.gi_frame) is not None:
        parts = [*frame.f_locals.values(), *map(frame.f_globals.get, frame.f_code.co_names)]
    if any(part is each for part in parts for each in sources):
        return True
    inner = (part for part in parts[:_ITEMS] if hasattr(type(part), "__next__") or type(part) in (tuple, dict))
    return depth > 0 and any(draws_from(part, sources, depth - 1) for part in inner)

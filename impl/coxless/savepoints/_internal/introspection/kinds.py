"""What kind of thing a value is, and so whether and how it can be carried."""

import collections
import ctypes
import datetime
import enum
import functools
import pathlib
import random
import threading
import types
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import chain
from typing import Any, cast

import numpy as np
import torch
from torch.utils.weak import WeakIdKeyDictionary

from coxless._internal.introspection.packages import belongs_to_process
from coxless.savepoints._internal.introspection.libraries import is_machinery
from coxless.savepoints._internal.pytorch.switches import Switch

ATOMS = frozenset({type(None), bool, int, float, str})
"""Types that stand in a tree as they are."""
WEAK = (weakref.WeakKeyDictionary, weakref.WeakValueDictionary, WeakIdKeyDictionary, weakref.WeakSet)
"""Containers that are their entries, and not their attributes."""
MAPPINGS: tuple[type[Any], ...] = (dict, frozendict, *WEAK[:-1])
SETS: tuple[type[Any], ...] = (set, frozenset, weakref.WeakSet)


class Kind(enum.Enum):
    """How a value is taken apart."""

    ATOM = enum.auto()
    CONSTANT = enum.auto()
    """Immutable, and holds nothing mutable: a path, a numpy scalar."""
    TUPLE = enum.auto()
    """Immutable, but may hold what is not: a tuple, a frozenset, a frozendict."""
    COLLECTION = enum.auto()
    """A list, a deque, a set."""
    MAPPING = enum.auto()
    OBJECT = enum.auto()
    """An instance of a class written in Python, which is its attributes."""
    MODULE = enum.auto()
    CELL = enum.auto()
    """A variable of a closure, a `Global`, a `ContextVar`, a `Switch`, or a number of ctypes."""
    TENSOR = enum.auto()
    ARRAY = enum.auto()
    GENERATOR = enum.auto()
    """Of random numbers."""
    REPORTER = enum.auto()
    """A logger, a progress bar, a lock, a process group: the results do not depend on it."""
    NATIVE = enum.auto()
    """It has state that its attributes do not show: a data frame, a sparse tensor, an instance of a class from C."""
    OPAQUE = enum.auto()
    """Code, and the machinery of Python and torch."""


NUMERIC = (Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)
"""The mutable kinds that hold no other objects."""


@dataclass(eq=False)
class Global:
    """A global variable, as an object with one field."""

    namespace: dict[str, Any]
    name: str

    @property
    def path(self) -> str:
        """Its name among the objects of a loop."""
        return f"global {self.namespace.get('__name__')}.{self.name}"


class Globals:
    """The global variables of a module, as the attributes of an object."""

    def __init__(self, namespace: dict[str, Any]) -> None:
        self.__dict__ = namespace


class NotCarriedError(TypeError):
    """A value that cannot be written as a tree, or made from one. The text says what it is."""


_CONSTANTS = (bytes, complex, range, enum.Enum, pathlib.PurePath, datetime.date, datetime.timedelta)
_BASES = (object, types.SimpleNamespace, threading.local)
_CODE = (type, types.ModuleType, types.FunctionType, types.MethodType, functools.partial)
_COLLECTIONS: tuple[type[Any], ...] = (list, collections.deque, tuple, *SETS)
_ADDRESS_BITS = id(object()).bit_length()


def _per_class[T](function: Callable[[type], T]) -> Callable[[type], T]:
    """A cache that keeps no class alive: one that is defined in the training function can hold the model."""
    known: dict[int, tuple[T, object]] = {}

    @functools.wraps(function)
    def cached(cls: type) -> T:
        if (key := id(cls)) not in known:
            known[key] = function(cls), weakref.ref(cls, lambda _: known.pop(key, None))
        return known[key][0]

    return cached


@_per_class
def kind_of(cls: type) -> Kind:
    """The kind of the instances of a class."""
    if cls in ATOMS:
        return Kind.ATOM
    if cls is torch.Tensor:
        return Kind.TENSOR
    if cls in (types.CellType, Global, ContextVar, Switch) or issubclass(cls, ctypes._SimpleCData):
        return Kind.CELL
    if cls in (Globals, threading.local):  # The attributes of the latter are those of this thread.
        return Kind.OBJECT
    if cls in (random.Random, torch.Generator):
        return Kind.GENERATOR
    if issubclass(cls, (*_CONSTANTS, torch.dtype, torch.device, torch.Size, np.generic)):
        return Kind.CONSTANT
    if cls is np.ndarray:
        return Kind.ARRAY
    if str(cls.__module__).startswith("numpy.random") and cls.__name__ in ("Generator", "RandomState"):
        return Kind.GENERATOR
    if issubclass(cls, tuple | frozenset | frozendict):
        return Kind.TUPLE
    if issubclass(cls, _COLLECTIONS):
        return Kind.COLLECTION
    if issubclass(cls, MAPPINGS):
        return Kind.MAPPING
    if belongs_to_process(cls):
        return Kind.REPORTER
    if issubclass(cls, torch.nn.Module):
        return Kind.MODULE
    if issubclass(cls, _CODE) or is_machinery(cls):
        return Kind.OPAQUE
    bases = [base for base in cls.__mro__ if base not in _BASES and base.__module__ not in ("abc", "typing")]
    return Kind.OBJECT if all(map(_is_its_attributes, bases)) else Kind.NATIVE


def _is_its_attributes(base: type) -> bool:
    if type(vars(base).get("__new__")) is types.BuiltinFunctionType:
        return False
    if str(base.__module__).partition(".")[0] in ("pandas", "queue", "configparser"):  # Their parts must agree.
        return False
    return "__dict__" in vars(base) or "__slots__" in vars(base) or bool(base.__dictoffset__)


@_per_class
def has_dict(cls: type) -> bool:
    """Whether `vars` works on instances without asking a `__getattr__`. A TypeVar and a Future hide their dict."""
    return bool(cls.__dictoffset__) and any("__dict__" in vars(base) for base in cls.__mro__)


@_per_class
def slots_of(cls: type) -> tuple[str, ...]:
    """The attributes that instances keep outside of a `__dict__`."""
    return tuple(
        name
        for base in cls.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, types.MemberDescriptorType)
    )


@_per_class
def _has_only_a_dict(cls: type) -> bool:
    """The common case, which needs none of the slow `isinstance` with an abstract class."""
    return kind_of(cls) in (Kind.OBJECT, Kind.MODULE) and not slots_of(cls)


def fields(value: Any) -> Mapping[Any, Any]:
    """The entries of a mapping, the attributes of an object or a class, or the content of a cell."""
    if _has_only_a_dict(type(value)):
        return cast("Mapping[Any, Any]", getattr(value, "__dict__", {}))
    if isinstance(value, MAPPINGS):
        return cast("Mapping[Any, Any]", value)
    if type(value) is Global:
        return {value.name: value.namespace[value.name]} if value.name in value.namespace else {}
    if isinstance(value, types.CellType | ContextVar):
        try:
            return {"value": value.get()} if isinstance(value, ContextVar) else {"cell_contents": value.cell_contents}
        except ValueError, LookupError:
            return {}
    if isinstance(value, ctypes._SimpleCData | Switch):
        return {"value": value.value}
    if not (slots := slots_of(type(value))):
        return cast("Mapping[Any, Any]", getattr(value, "__dict__", {}))
    found = dict(vars(value)) if has_dict(type(value)) else {}
    for name in slots:
        with suppress(AttributeError):  # Past a `__getattr__`, which may fill an empty slot, or raise anything.
            found[name] = object.__getattribute__(value, name)
    return found


def set_field(value: Any, key: Any, item: Any) -> None:
    """Sets one of `fields(value)`, past a property or a frozen dataclass."""
    if isinstance(value, MAPPINGS):
        value[key] = item
    elif isinstance(value, ContextVar):
        value.set(item)
    elif type(value) is Global:
        value.namespace[value.name] = item
    elif isinstance(value, type | types.CellType | ctypes._SimpleCData | Switch):
        setattr(value, key, item)
    elif key in slots_of(type(value)):
        object.__setattr__(value, key, item)
    else:
        vars(value)[key] = item


def remove_field(value: Any, key: Any) -> None:
    """Removes one of `fields(value)`. Only the token of its `set` could do that for a `ContextVar`."""
    if isinstance(value, MAPPINGS):
        del value[key]
    elif type(value) is Global:
        del value.namespace[value.name]
    elif isinstance(value, type | threading.local):
        delattr(value, key)
    elif not isinstance(value, ContextVar):
        object.__delattr__(value, key)


def may_be_address(value: object) -> bool:
    """Whether it looks like a result of `id()`, which means nothing to another process."""
    return type(value) is int and value.bit_length() == _ADDRESS_BITS and value % 8 == 0


def is_collection(value: Any) -> bool:
    """Whether it has items, as opposed to fields."""
    return isinstance(value, _COLLECTIONS)


def contents(value: Any) -> list[Any]:
    """The items of a collection, or keys and values in turn. A list is its own contents."""
    if type(value) is list:
        return value
    if type(value) is dict:
        return list(chain.from_iterable(value.items()))
    return list(value) if is_collection(value) else list(chain.from_iterable(fields(value).items()))


def fill(value: Any, items: list[Any]) -> None:
    """Gives a mutable value these `contents`."""
    if is_collection(value):
        value.clear()
        (value.update if isinstance(value, SETS) else value.extend)(items)
        return
    wanted = dict(zip(items[::2], items[1::2], strict=True))
    for key in list(fields(value)):
        if key not in wanted or isinstance(value, MAPPINGS):  # The order of a mapping counts.
            remove_field(value, key)
    for key, item in wanted.items():
        set_field(value, key, item)

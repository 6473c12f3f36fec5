"""Encodes what callbacks export for a Trainer's checkpoint. A framework would pickle it; a savepoint holds trees."""

import dataclasses
import sys
from argparse import Namespace
from collections import Counter, defaultdict, deque
from enum import Enum
from types import SimpleNamespace
from typing import Any

from torch import Tensor

from coxless.errors import StateMismatchError
from coxless.savepoints._internal import numbers
from coxless.savepoints._internal.introspection.kinds import ATOMS, Kind, fields, kind_of, set_field
from coxless.savepoints._internal.moved_modules import present_name

_SEQUENCES: dict[str, Any] = {each.__name__: each for each in (list, tuple, set, frozenset)}
_FACTORIES: dict[str, Any] = {each.__name__: each for each in (int, float, str, list, set, dict, Counter)}


def encode(value: Any, path: str) -> Any:
    """Return a tree that shares only tensors with the value. Raises TypeError, which names the part below `path`."""
    cls, kind = type(value), kind_of(type(value))
    if cls in ATOMS or isinstance(value, Tensor):
        return value
    if isinstance(value, Enum):
        return ["enum", _name_of(cls, path), encode(value.value, path)]
    if kind is Kind.CONSTANT:
        return ["constant", numbers.constant_tree(value)]
    if kind is Kind.ARRAY:
        return ["array", numbers.array_tree(value)]
    if kind is Kind.GENERATOR:
        return ["generator", numbers.generator_tree(value)]
    if cls in (deque, *_SEQUENCES.values()):
        items = [encode(each, f"{path}[{index}]") for index, each in enumerate(value)]
        return ["deque", items, value.maxlen] if cls is deque else [cls.__name__, items]
    if cls is defaultdict and value.default_factory in _FACTORIES.values():
        return ["defaultdict", value.default_factory.__name__, _entries(value, path)]
    if cls is not defaultdict and _is_record(cls):
        return ["record", _name_of(cls, path), _entries(value, path)]
    raise _refusal(cls, path)


def decode(tree: Any) -> Any:
    """Undo `encode`. It imports no module. Raises StateMismatchError if the script lacks a class."""
    match tree:
        case ["enum", name, value] if issubclass(cls := _class_of(*name), Enum):
            return cls(decode(value))
        case ["constant", value]:
            return numbers.constant_from(value)
        case ["array", value]:
            return numbers.array_from(value)
        case ["generator", value]:
            return numbers.generator_from(value)
        case ["deque", items, limit]:
            return deque(map(decode, items), limit)
        case ["defaultdict", factory, entries]:
            return _filled(defaultdict(_FACTORIES[factory]), entries)
        case ["record", name, entries] if _is_record(cls := _class_of(*name)):
            return _filled(cls.__new__(cls), entries)
        case ["enum" | "record", name, _]:
            raise StateMismatchError(
                f"the state to resume has a {'.'.join(name)}, and the script has no such class now. Define it again, "
                "or begin with an empty checkpoint folder"
            )
        case [kind, items]:
            return _SEQUENCES[kind](map(decode, items))
    return tree


def _is_record(cls: type) -> bool:
    return issubclass(cls, dict) or cls in (Namespace, SimpleNamespace) or dataclasses.is_dataclass(cls)


def _entries(value: Any, path: str) -> list[Any]:
    return [(encode(key, path), encode(each, f"{path}[{key!r}]")) for key, each in fields(value).items()]


def _filled(value: Any, entries: list[Any]) -> Any:
    for key, each in entries:
        set_field(value, decode(key), decode(each))
    return value


def _name_of(cls: type, path: str) -> tuple[str, str]:
    if _class_of(*(name := (cls.__module__, cls.__qualname__))) is not cls:
        raise _refusal(cls, path)
    return name


def _class_of(module: str, name: str) -> Any:
    found: object = sys.modules.get(present_name(module))
    for part in name.split("."):
        found = getattr(found, part, None)
    return found if isinstance(found, type) else object


def _refusal(cls: type, path: str) -> TypeError:
    return TypeError(
        f"--state explicit cannot save the {cls.__name__} at {path[:200]}: export numbers, strings, tensors, arrays, "
        "containers or top-level dataclasses"
    )

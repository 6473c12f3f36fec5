"""The attributes of layers, datasets and transforms that the script assigns: `dropout.p = 0.3`, `data.noise = 0.5`.

Most of what such an object holds is not the loop's: caches, open files, the work of a library. So only those
attributes count that the loop's code assigns, or a method of the script's that it calls by name.
"""

from __future__ import annotations

import dis
import functools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Sampler

from coxless.training.elastic.variables.kinds import Kind, kind_of

_DEPTH, _BREADTH = 8, 64
"""Of the search below a loader: `dataset.dataset.transform.transforms[0]` is found."""
_NOT_FOLLOWED = ("forward", "set_epoch")
"""The first fills caches. The second runs again when an epoch is resumed, perhaps for other ranks."""


def assigned_attributes(
    objects: Mapping[str, Any], codes: Iterable[CodeType], is_own: Callable[[type], bool]
) -> Iterator[tuple[str, Any, frozenset[str]]]:
    """The parts of the modules and loaders among the objects, each with a path and the attributes that may be assigned.

    codes: what the loop can run. is_own: whether a class is the script's.
    """
    parts = list(_parts(objects))
    bases = {base for cls in {type(part) for _, part in parts} for base in cls.__mro__}
    members = [vars(base) for base in bases if is_own(base)]
    waiting, named, stored = list(codes), set(_NOT_FOLLOWED), set[str]()
    while waiting:
        names, stores = _names(waiting.pop())
        stored |= stores
        for name in names - named:
            waiting += [code for each in members if name in each and (code := _code_of(each[name]))]
        named |= names
    stored.discard("training")
    for path, part in parts if stored else ():
        attributes = vars(part)
        keys = {key for key in stored if key in attributes or hasattr(type(part), key)}
        if isinstance(part, Sampler):  # Its counters are the cursor's.
            keys = {key for key in keys if type(attributes.get(key)) is not int}
        if keys and not isinstance(part, DataLoader):
            yield path, part, frozenset(keys)


def _parts(objects: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    roots = (nn.Module, Dataset, DataLoader, Sampler)
    waiting = deque((path, each, 0) for path, each in objects.items() if issubclass(type(each), roots))
    seen: set[int] = set()
    while waiting:
        path, value, depth = waiting.popleft()
        if id(value) in seen or depth > _DEPTH:
            continue
        seen.add(id(value))
        cls = type(value)
        if cls in (list, tuple) and len(value) <= _BREADTH:
            waiting.extend((f"{path}[{number}]", each, depth + 1) for number, each in enumerate(value))
        elif _has_attributes(cls):
            yield path, value
            if issubclass(cls, nn.Module):
                waiting.extend((f"{path}.{key}", each, depth) for key, each in value._modules.items())
            if issubclass(cls, DataLoader):
                keys = [key for key in ("dataset", "sampler", "collate_fn") if hasattr(value, key)]
                waiting.extend((f"{path}.{key}", getattr(value, key), depth + 1) for key in keys)
            elif depth or not issubclass(cls, nn.Module):  # A transform may be a module with a plain list of others.
                public = [(key, each) for key, each in vars(value).items() if not key.startswith("_")]
                waiting.extend((f"{path}.{key}", each, depth + 1) for key, each in public)


def _has_attributes(cls: type) -> bool:
    if issubclass(cls, type | ModuleType | FunctionType | Tensor):
        return False
    return bool(cls.__dictoffset__) and kind_of(cls) in (Kind.OPAQUE, Kind.OBJECT)


def _code_of(member: Any) -> CodeType | None:
    function = member.fset if type(member) is property else member
    while type(function) is FunctionType and "__wrapped__" in vars(function):  # `@torch.no_grad()`
        function = vars(function)["__wrapped__"]
    return function.__code__ if type(function) is FunctionType else None


@functools.lru_cache(maxsize=4096)
def _names(code: CodeType) -> tuple[frozenset[str], frozenset[str]]:
    """The attributes that a function and those within it name, and those that they assign."""
    if code.co_name.startswith("__") or code.co_name in _NOT_FOLLOWED:
        return frozenset(), frozenset()
    names = set(code.co_names)
    stores = {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_ATTR"}
    if "setattr" in names:
        stores |= {each for each in code.co_consts if type(each) is str}
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            names |= _names(inner)[0]
            stores |= _names(inner)[1]
    return frozenset(names), frozenset(stores)

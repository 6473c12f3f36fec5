"""The script's variables and attributes by name, to compare single values between launches and to assign them."""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from types import CodeType
from typing import Any, NamedTuple

from coxless._internal.introspection import frames
from coxless.savepoints._internal.introspection.kinds import (
    Global,
    Globals,
    Kind,
    fields,
    kind_of,
    may_be_address,
    set_field,
)
from coxless.savepoints._internal.introspection.libraries import is_framework, script_frames
from coxless.savepoints.inferred_state.script import frame_variables
from coxless.savepoints.inferred_state.script.flow import is_module, variables_of
from coxless.savepoints.inferred_state.variables.baseline import Baseline
from coxless.savepoints.inferred_state.variables.bookkeeping import is_among

FIELDS, _DEPTH = 256, 3
"""A dictionary with more fields is data, and so is a deeper structure."""
_OF_A_LONG_LIST = re.compile(r"\[\d{3,}\]")
_WITH_FIELDS = (Kind.OBJECT, Kind.MODULE, Kind.MAPPING, Kind.CELL)


class Place(NamedTuple):
    """A variable, an attribute or an entry. That of a variable holds its frame, so it must not be kept."""

    path: str
    """Unique, and the same in each start."""
    label: str
    """As the log shows it."""
    name: str
    """Its last part, as the source spells it."""
    value: Any
    assign: Callable[[Any], None]
    owner: int = 0
    """The id of the object that changes with it; 0 for a variable."""
    home: CodeType | type | None = None
    """The function of a local variable, or the class of an attribute's owner."""


def variables() -> Iterator[Place]:
    """Yield the globals and the locals of the script's running functions."""
    loop = frames.loop_frame()  # it may be that of an installed package, such as litgpt
    for frame in dict.fromkeys([*script_frames(), *([] if is_framework(loop.f_globals) else [loop])]):
        code, namespace = frame.f_code, frame.f_globals
        for name, value in list(namespace.items()):
            yield Place(f"{namespace.get('__name__')}.{name}", name, name, value, partial(namespace.__setitem__, name))
        for name, value in () if is_module(code) else frame_variables.read(frame, variables_of(code)).items():
            yield Place(f"{code.co_name}:{name}", name, name, value, partial(_assign, frame, name), home=code)


def _assign(frame: Any, name: str, value: object) -> None:
    frame_variables.write(frame, {name: value})


def attributes(baseline: Baseline, owners: Iterable[int]) -> Iterator[Place]:
    """Yield the fields of the watched objects with these ids. A list, a tensor or an array is one place."""
    for watched in filter(None, map(baseline.watched.get, owners)):
        path, value = watched.path, watched.value
        if _OF_A_LONG_LIST.search(path):
            continue
        label = path.removeprefix("__main__.")
        if type(value) is list or watched.kind in (Kind.TENSOR, Kind.ARRAY):
            yield Place(path, label, label, value, partial(_fill, value), id(value))
        elif watched.kind in _WITH_FIELDS:
            yield from fields_of(path, label, value, watched.ignored)


def _fill(target: Any, source: Any) -> None:
    if type(target) is list:
        target[:] = source


def fields_of(path: str, label: str, owner: Any, ignored: frozenset[str] = frozenset()) -> Iterator[Place]:
    """Yield the attributes of an object, or the entries of a small dictionary."""
    held, is_mapping = fields(owner), kind_of(type(owner)) is Kind.MAPPING
    home = None if type(owner) in (Global, Globals) else type(owner)
    for key, value in list(held.items()) if len(held) <= FIELDS else ():
        if type(key) in (str, int) and not (may_be_address(key) or (ignored and is_among(key, ignored))):
            shown = f"{label}[{key!r}]" if is_mapping else key if type(owner) is Global else f"{label}.{key}"
            yield Place(f"{path}.{key}", shown, str(key), value, partial(set_field, owner, key), id(owner), home)


def within_new(places: Iterable[Place], baseline: Baseline, depth: int = _DEPTH) -> Iterator[Place]:
    """Yield these places, and the fields of those of their values that the baseline does not know."""
    for each in places:
        yield each
        is_new = id(each.value) not in baseline.paths and not each.name.startswith("__")
        if depth and is_new and kind_of(type(each.value)) in _WITH_FIELDS:
            yield from within_new(fields_of(each.path, each.label, each.value), baseline, depth - 1)

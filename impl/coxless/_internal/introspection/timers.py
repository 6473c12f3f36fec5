"""Finds the readings of a clock that a script keeps, such as `began = time.time()`, and tells limits among them."""

import ast
import linecache
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from types import FunctionType
from typing import Any, NamedTuple

from coxless._internal.introspection import frames
from coxless._internal.introspection.flow import is_module, variables_of
from coxless._internal.introspection.libraries import is_among, is_script, script_frames
from coxless._internal.introspection.variables.baseline import Baseline
from coxless._internal.introspection.variables.kinds import Kind, fields, set_field

WALL, MONOTONIC = "wall", "monotonic"
"""On Linux, `perf_counter` reads the second clock too."""
_FIELDS = 256
"""A larger dictionary is data."""
_NANO = 10**9


def read_clocks() -> dict[str, float]:
    """Return the seconds of each clock."""
    return {WALL: time.time(), MONOTONIC: time.monotonic()}


def seconds_of(value: object) -> float | None:
    """Return the seconds for which a value would stand as a reading. A round number is a constant."""
    if type(value) is datetime:
        with suppress(ValueError, OverflowError, OSError):
            return value.timestamp()
    if type(value) is int and _NANO < value < _NANO**3 and value % 1000_000:
        return value / _NANO
    return value if type(value) is float and not value.is_integer() else None


def shifted(reading: Any, seconds: float) -> Any:
    """Return a reading of the same type that is so much later."""
    if type(reading) is datetime:
        return reading + timedelta(seconds=seconds)
    return reading + (round(seconds * _NANO) if type(reading) is int else seconds)


def clock_of(value: object, since: float) -> str | None:
    """Return the clock that has shown this value between `since`, a time.time(), and now; or None."""
    if (seconds := seconds_of(value)) is None:
        return None
    now = read_clocks()
    return next((name for name, each in now.items() if 0 <= each - seconds <= now[WALL] - since), None)


class Place(NamedTuple):
    """A variable, an attribute or an entry. That of a variable holds its frame, so it must not be kept."""

    path: str
    name: str
    """As the source spells it."""
    value: object
    assign: Callable[[Any], None]


def variables() -> Iterator[Place]:
    """Yield the globals and the locals of the script's running functions."""
    for frame in script_frames():
        code, namespace = frame.f_code, frame.f_globals
        for name, value in list(namespace.items()):
            yield Place(f"{namespace.get('__name__')}.{name}", name, value, partial(namespace.__setitem__, name))
        for name, value in () if is_module(code) else frames.read(frame, variables_of(code)).items():
            yield Place(f"{code.co_name}:{name}", name, value, partial(_assign, frame, name))


def _assign(frame: Any, name: str, value: object) -> None:
    frames.write(frame, {name: value})


def attributes(baseline: Baseline, owners: Iterable[int]) -> Iterator[tuple[int, Place]]:
    """Yield the fields of these watched objects that could be readings, each with its owner's id."""
    for watched in filter(None, map(baseline.watched.get, owners)):
        if watched.kind in (Kind.OBJECT, Kind.MODULE, Kind.MAPPING) and len(held := fields(watched.value)) <= _FIELDS:
            for key, value in list(held.items()):
                if seconds_of(value) is not None and isinstance(key, str) and not is_among(key, watched.ignored):
                    assign = partial(set_field, watched.value, key)
                    yield id(watched.value), Place(f"{watched.path}.{key}", key, value, assign)


def sources(baseline: Baseline, owners: Iterable[int]) -> list[ast.AST]:
    """Parse the files of the script that a loop reaches, and those of the classes of these watched objects."""
    reached = [each.__globals__ for each in baseline.objects.values() if type(each) is FunctionType]
    namespaces = [
        each for each in (*reached, *(one.f_globals for one in script_frames())) if is_script(each, "__main__")
    ]
    classes = [cls for each in owners for cls in type(baseline.watched[each].value).__mro__]
    namespaces += [getattr(sys.modules.get(each.__module__), "__dict__", {}) for each in classes]
    trees: list[ast.AST] = []
    for file in {str(each.get("__file__")) for each in namespaces}:
        with suppress(SyntaxError, ValueError):  # it is being edited
            trees.append(ast.parse("".join(linecache.getlines(file))))
    return trees


def is_compared(names: Iterable[str], trees: Iterable[ast.AST]) -> bool:
    """Return whether the code compares a value that follows from these names with one that does not: a limit."""
    nodes, derived, count = [node for tree in trees for node in ast.walk(tree)], set(names), 0
    flows = list(_flows(nodes))
    while count < len(derived):
        count = len(derived)
        derived.update(*(targets for read, targets in flows if read & derived))
    asserted = {id(each) for node in nodes if isinstance(node, ast.Assert) for each in ast.walk(node)}
    return any(
        len({bool(_names(side) & derived) for side in (node.left, *node.comparators)}) == 2
        for node in nodes
        if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE)
        if id(node) not in asserted
    )


def _flows(nodes: list[ast.AST]) -> Iterator[tuple[set[str], set[str]]]:
    """For each assignment, entry, return and argument: the names that it reads, and those that get its value."""
    functions = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef)}
    for node in nodes:
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                yield from zip(map(_names, values), map(_names, targets), strict=False)
            case ast.Assign(targets, value):
                yield _names(value), set().union(*map(_names, targets))
            case ast.AugAssign() | ast.AnnAssign() | ast.NamedExpr() if node.value is not None:
                yield _names(node.value), _names(node.target)
            case ast.Dict(keys, values):
                entries = zip(keys, values, strict=True)
                yield from ((_names(each), {str(key.value)}) for key, each in entries if isinstance(key, ast.Constant))
            case ast.Call(ast.Name("dict"), _, keywords):
                yield from ((_names(each.value), {each.arg}) for each in keywords if each.arg)
            case ast.FunctionDef(name):
                yield set().union(*(_names(each) for each in ast.walk(node) if isinstance(each, ast.Return))), {name}
            case ast.Call(ast.Name(name) | ast.Attribute(_, name), values, keywords) if name in functions:
                parameters = [{each.arg} for each in functions[name].args.args if each.arg not in ("self", "cls")]
                yield from zip(map(_names, values), parameters, strict=False)
                yield from ((_names(each.value), {each.arg}) for each in keywords if each.arg)


def _names(node: ast.AST) -> set[str]:
    """The variables, attributes and keys in an expression. `self.began` is just "began"."""
    match node:
        case ast.Call(ast.Attribute(owner, name)):  # as in `elapsed.total_seconds()`
            return _names(owner).union({name}, *map(_names, [*node.args, *node.keywords]))
        case ast.Attribute(owner, "seconds" | "days"):
            return _names(owner)
        case ast.Name(name) | ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
            return {name}
    return set().union(*map(_names, ast.iter_child_nodes(node)))

"""The numbers that the set-up leaves for the loops. Only the script knows whether they may follow the world size."""

import math
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from types import CodeType, FrameType, FunctionType
from typing import Any

from coxless._internal.introspection import frames
from coxless.savepoints._internal.clocks import clock_of
from coxless.savepoints._internal.introspection.kinds import Kind, fields, kind_of
from coxless.savepoints._internal.introspection.libraries import Without, is_script, script_frames
from coxless.savepoints.inferred_state.script import frame_variables
from coxless.savepoints.inferred_state.script.flow import flow_of, globals_read, is_module
from coxless.savepoints.inferred_state.script.liveness import place_of

_LARGEST = 1e100
"""Python refuses to print an integer of thousands of digits."""
_LOADS_OF_LITERALS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
"""`co_consts` lacks the integers from -1 to 255."""


def constants(
    frame: FrameType, objects: Mapping[str, Any], tracked: Iterable[object], since: float = math.inf
) -> dict[str, str]:
    """The numbers that a script can read from the head of a loop on, by name, as a message prints them.

    Args:
        frame: That of the loop.
        objects: What the loop reaches, by path. Its functions read globals, and its configs have fields.
        tracked: The objects, or the attributes of one, that a resume has restored already.
        since: The time.time() at which the set-up began. Its readings of a clock are left out.
    """
    found = _readable(frame, objects, tracked)
    numbers = {name: value for name, value in found.items() if type(value) in (int, float) and abs(value) < _LARGEST}
    return {
        name: f"{value:.4g}" if type(value) is float else str(value)
        for name, value in numbers.items()
        if not clock_of(value, since)
    }


def unassigned(frame: FrameType, objects: Mapping[str, Any], tracked: Iterable[object]) -> dict[str, Any]:
    """What the loop or a function around it can read later, apart from the variables that the loop assigns."""
    head = place_of(frame.f_code, frame.f_lasti)
    assigned = {*head.assigned, *head.assigned_globals}
    found = {name: each for name, each in _readable(frame, objects, tracked).items() if name not in assigned}
    around = script_frames()
    for each in around[around.index(frame) + 1 :] if frame in around else ():
        values = frame_variables.read(each, place_of(each.f_code, each.f_lasti).live)
        prefix = "" if is_module(each.f_code) else f"{each.f_code.co_name}."
        found = {prefix + name: value for name, value in values.items() if prefix + name not in assigned} | found
    return found


def _readable(frame: FrameType, objects: Mapping[str, Any], tracked: Iterable[object]) -> dict[str, Any]:
    code, home = frame.f_code, frames.package_of(frame.f_globals)
    functions = [each for each in objects.values() if type(each) is FunctionType and is_script(each.__globals__, home)]
    readers = [(each.__code__, each.__globals__) for each in functions]
    readers += [] if is_module(code) else [(code, frame.f_globals)]
    found: dict[str, Any] = {name: namespace.get(name) for each, namespace in readers for name in globals_read(each)}
    found |= frame_variables.read(frame, place_of(code, frame.f_lasti).live)
    named = {word for each in (code, *(each.__code__ for each in functions)) for word in _words(each)}
    tracked = list(tracked)
    seen = set(map(id, tracked))
    restored = {(id(each.owner), key) for each in tracked if isinstance(each, Without) for key in each.names}
    for path, owner in objects.items():
        if (kind := kind_of(type(owner))) in (Kind.OBJECT, Kind.MAPPING) and id(owner) not in seen:
            seen.add(id(owner))
            name = path.removeprefix("__main__.")
            for key in named.intersection(held := fields(owner)):
                if (id(owner), key) not in restored:
                    found[f"{name}.{key}" if kind is Kind.OBJECT else f"{name}[{key!r}]"] = held[key]
    return found


def bound_numbers(function: object) -> dict[str, Any]:
    """The numbers that a function or a partial has besides its arguments: keywords, closure, globals and literals."""
    found: dict[str, Any] = {}
    if isinstance(function, partial):
        found = {f"args[{number}]": each for number, each in enumerate(function.args)} | function.keywords
    elif type(function) is FunctionType:
        code = function.__code__
        found = {name: function.__globals__.get(name) for name in globals_read(code)}
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            found[name] = fields(cell).get("cell_contents")
        for name, owner in list(found.items()):  # a config
            if kind_of(type(owner)) in (Kind.OBJECT, Kind.MAPPING):
                found |= {f"{name}.{key}": fields(owner)[key] for key in _words(code) if key in fields(owner)}
        loaded = (each.argument for each in flow_of(code).nodes if each.opname in _LOADS_OF_LITERALS)
        literals = (each for each in loaded if type(each) in (int, float))
        found |= {f"literals[{number}]": each for number, each in enumerate(literals)}
    return {name: each for name, each in found.items() if type(each) in (int, float)}


def _words(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for each in code.co_consts:
        yield from _words(each) if isinstance(each, CodeType) else [each] * isinstance(each, str)

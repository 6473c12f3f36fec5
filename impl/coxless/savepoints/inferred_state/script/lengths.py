"""Keeps what the set-up has computed from `len(loader)`, such as the length of a schedule.

With a fixed batch size for each rank, a loader has another length until `track` has split its batches anew.
"""

import ast
import functools
import inspect
import linecache
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any

from coxless._internal.introspection import frames
from coxless._internal.pytorch.private import INNER_SCHEDULERS
from coxless.savepoints._internal.introspection.libraries import is_script
from coxless.savepoints.inferred_state.script import frame_variables
from coxless.savepoints.inferred_state.script.flow import variables_of
from coxless.savepoints.rank.extensions.variables import Lengths

_Number = tuple[str, Any, Callable[[Any], object]]
"""A name, its value, and a function that assigns it."""


class InferredLengths(Lengths):
    """The variables that the callers of `track` assign from such a length, and the numbers within a `LambdaLR`."""

    def __init__(self, loaders: Mapping[str, object], schedulers: Mapping[str, object]) -> None:
        self._loaders, self._schedulers = loaders, schedulers
        self._values = {name: value for name, value, _ in self._numbers()}

    def state_dict(self) -> dict[str, Any]:
        """As they were when `track` returned."""
        return self._values

    def load_state_dict(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Call it within `track`. Returns those that have changed."""
        changed = {}
        for name, value, assign in self._numbers():
            if state.get(name, value) != value:
                assign(state[name])
                changed[name] = state[name]
        self._values |= changed
        return changed

    def _numbers(self) -> list[_Number]:
        if not (loaders := set(map(id, self._loaders.values()))):
            return []
        callers = [each for each in frames.stack() if is_script(each.f_globals, "__main__")]
        found = [each for frame in callers for each in _derived(frame, loaders)]
        for name, scheduler in self._schedulers.items():
            found += _of_schedule(name, scheduler, callers)
        return [each for each in found if type(each[1]) in (int, float)]


def _derived(frame: FrameType, loaders: set[int]) -> Iterator[_Number]:
    code = frame.f_code
    own, derived = frame_variables.read(frame, variables_of(code)), dict[str, ast.expr]()

    def value_of(node: ast.expr) -> Any:
        """It runs none of the script's code."""
        match node:
            case ast.Name(name):
                return own.get(name, frame.f_globals.get(name))
            case ast.Attribute(owner, name):
                return inspect.getattr_static(value_of(owner), name, None)
            case ast.Subscript(owner, ast.Constant(key)) if type(table := value_of(owner)) is dict:
                return table.get(key)
        return None

    def is_derived(node: ast.AST) -> bool:
        match node:
            case ast.Call(ast.Name("len"), [argument]):
                return id(value_of(argument)) in loaders
        return isinstance(node, ast.Name | ast.Attribute | ast.Subscript) and ast.unparse(node) in derived

    def assign(node: ast.expr, value: Any) -> None:
        match node:
            case ast.Name(name) if name in own:
                frame_variables.write(frame, {name: value})
            case ast.Name(name):
                frame.f_globals[name] = value
            case ast.Attribute(owner, name):
                setattr(value_of(owner), name, value)
            case ast.Subscript(owner, ast.Constant(key)):
                value_of(owner)[key] = value

    for target, source in _assignments(frame):
        if type(value_of(target)) in (int, float) and any(map(is_derived, ast.walk(source))):
            derived[ast.unparse(target)] = target
    prefix = "" if code.co_name == "<module>" else f"{code.co_name}:"
    return ((prefix + name, value_of(node), functools.partial(assign, node)) for name, node in derived.items())


@functools.lru_cache(maxsize=32)  # each training of a script has the same callers
def _parsed(source: str) -> tuple[ast.Assign | ast.AnnAssign | ast.AugAssign, ...]:
    """The assignments of a file."""
    try:
        nodes = ast.walk(ast.parse(source))
    except SyntaxError, ValueError:  # the file is being edited
        return ()
    return tuple(each for each in nodes if isinstance(each, ast.Assign | ast.AnnAssign | ast.AugAssign))


def _assignments(frame: FrameType) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Target and value of those above the line that a frame is at, in their order."""
    lines = {line for _, _, line in frame.f_code.co_lines() if line and line < frame.f_lineno}
    found = _parsed("".join(linecache.getlines(frame.f_code.co_filename)))
    for node in sorted((each for each in found if each.lineno in lines), key=lambda each: each.lineno):
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                yield from zip(target.elts, node.value.elts, strict=False)
            elif node.value is not None:
                yield target, node.value


def _of_schedule(name: str, scheduler: Any, callers: list[FrameType]) -> Iterator[_Number]:
    """The numbers that a factory has bound to a scheduler's functions. No `state_dict` has them."""
    held = getattr(scheduler, "__dict__", {})
    for number, inner in enumerate(filter(None, [held.get("scheduler"), *held.get(INNER_SCHEDULERS, ())])):
        yield from _of_schedule(f"{name}.{number}", inner, callers)
    for number, function in enumerate(held.get("lr_lambdas", ())):
        prefix = f"{name}.lr_lambdas[{number}]"
        if isinstance(function, functools.partial):
            for key, value in function.keywords.items():
                yield f"{prefix}.{key}", value, functools.partial(function.keywords.__setitem__, key)
        # The cells of a running function are its variables, and the world size may be among them.
        elif inspect.isfunction(function) and all(function.__code__ not in each.f_code.co_consts for each in callers):
            for key, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                with suppress(ValueError):  # it is empty
                    yield f"{prefix}.{key}", cell.cell_contents, functools.partial(setattr, cell, "cell_contents")

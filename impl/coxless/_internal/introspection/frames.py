"""Finding the frame of a loop, and reading and writing its variables."""

from __future__ import annotations

import ctypes
import dis
import gc
import inspect
import sys
from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FrameType, TracebackType
from typing import Any

from coxless._internal.introspection.flow import flow_of
from coxless._internal.introspection.liveness import place_of

_ITERATION = ("__next__", "__iter__")
_MOST_STEPS = 16
_FORWARDING = ("STORE_FAST", "LOAD_FAST", "JUMP_FORWARD", "JUMP_BACKWARD", "SWAP", "POP_EXCEPT", "NOP")


def package_of(namespace: Mapping[str, Any]) -> str:
    """The top-level package of the module with these globals."""
    return str(namespace.get("__name__", "")).partition(".")[0]


def stack() -> Iterator[FrameType]:
    """The frames of this thread, from the innermost."""
    # Lazily: kept in a variable and not begun, it would tie its frame into a cycle, and keep the script's loops open.
    yield from callers_from(sys._getframe().f_back)


def caller_of() -> FrameType | None:
    """The frame that has called the function which calls this; None if C has."""
    return sys._getframe(1).f_back


def stack_of(thread: int) -> Iterator[FrameType]:
    """The frames of another thread, from the innermost."""
    return callers_from(sys._current_frames().get(thread))


def callers_from(frame: FrameType | None) -> Iterator[FrameType]:
    """A frame, and those around it."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def module_of(frame: FrameType) -> str:
    """The name of the module whose code a frame runs."""
    return str(frame.f_globals.get("__name__", ""))


def function_of(frame: FrameType) -> str:
    """The name of a frame's function, or "<module>"."""
    return frame.f_code.co_name


def line_of(frame: FrameType) -> str:
    """A frame's file and line, as in "train.py:42"."""
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def statement_of(frame: FrameType) -> tuple[int, int]:
    """A key that stays equal while the frame is at the same instruction."""
    return id(frame), frame.f_lasti


def code_of(frame: FrameType) -> CodeType:
    """The code object that a frame runs."""
    return frame.f_code


def instruction(frame: FrameType) -> str:
    """The name of the instruction that the frame is at."""
    code, at = frame.f_code.co_code, frame.f_lasti
    while dis.opname[code[at]] in ("CACHE", "EXTENDED_ARG"):
        at += -2 if dis.opname[code[at]] == "CACHE" else 2
    return dis.opname[code[at]]


def is_generator(frame: FrameType) -> bool:
    """Whether the frame can yield."""
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def is_next_method(frame: FrameType) -> bool:
    """Whether the frame is that of an iterator's `__next__`."""
    return frame.f_code.co_name == "__next__"


def returns_result(code: CodeType, offset: int) -> bool:
    """Whether the function does nothing after the call at this offset but return its result, perhaps by a variable."""
    flow, accesses = flow_of(code), list[tuple[str, str]]()
    index = flow.index(offset)
    index += flow.nodes[index].opname == "PRECALL"  # Python 3.11 calls some builtins there
    if not (node := flow.nodes[index]).opname.startswith("CALL"):
        return False
    for _ in range(_MOST_STEPS):
        node = flow.nodes[node.successors[0]]
        if not node.opname.startswith(_FORWARDING):
            break
        accesses += node.accesses
    is_unchanged = not accesses or accesses == [("store", accesses[0][1]), ("load", accesses[0][1])]
    return is_unchanged and node.opname == "RETURN_VALUE"


def loop_frame() -> FrameType:
    """Returns the frame that asks for the next item, past generators and iterators that hand it on, such as tqdm."""
    for frame in stack():
        hands_on = is_generator(frame) or frame.f_code.co_name in _ITERATION
        if frame.f_back is None or not (hands_on or package_of(frame.f_globals) == "coxless"):
            return frame
    raise AssertionError("a stack has an outermost frame")


def can_resume(frame: FrameType) -> bool:
    """Whether all that the frame has made of the items so far is in variables.

    That holds for a `for` statement, and for `next()` in a `while` statement. It does not for a comprehension, for
    `list(loader)`, or for `next()` in a `for` statement over something else.
    """
    place = place_of(frame.f_code, frame.f_lasti)
    return place.resumable and place.calls_next


def read(frame: FrameType, names: Iterable[str]) -> dict[str, Any]:
    """The values of those of these locals and cells that are bound."""
    variables = frame.f_locals
    visible = ChainMap(variables, frame.f_globals) if _is_in_top_level_comprehension(frame) else variables
    values = {name: visible[name] for name in names if name in visible}
    _forget(frame, variables)
    return values


def write(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Assigns to locals and cells."""
    if _is_in_top_level_comprehension(frame):
        frame.f_globals.update(values)
        return
    variables = frame.f_locals
    for name, value in values.items():
        variables[name] = value
    if sys.version_info < (3, 13):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
    _forget(frame, variables)


def _is_in_top_level_comprehension(frame: FrameType) -> bool:
    """Whether a module's own frame is in an inlined comprehension.

    There `f_locals` is a copy of the globals in 3.12, and has only the comprehension's variables from 3.13 on.
    """
    if frame.f_code.co_name != "<module>" or frame.f_locals is frame.f_globals:
        return False
    flow = flow_of(frame.f_code)
    return flow.nodes[flow.index(frame.f_lasti)].in_comprehension


def _forget(frame: FrameType, variables: dict[str, Any]) -> None:
    # Before 3.13 `f_locals` is a copy that stays with the frame, and would keep the activations of a step alive
    # during the next. The interpreter fills it again before it calls a trace function. `locals()` is the same copy.
    code = frame.f_code
    if sys.version_info < (3, 13) and code.co_flags & inspect.CO_OPTIMIZED and "locals" not in code.co_names:
        variables.clear()


def is_unwinding() -> bool:
    """Whether an exception is passing through the function that has dropped the calling generator.

    Python hides that exception from a finalizer. But its traceback exists already, and points at that function.
    """
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    if frame is None:
        return False
    operation = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    if operation in ("POP_TOP", "RERAISE", "RAISE_VARARGS"):
        return operation != "POP_TOP"
    return any(isinstance(each, TracebackType) and each.tb_lasti == frame.f_lasti for each in gc.get_referrers(frame))

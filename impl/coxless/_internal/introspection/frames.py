"""The stack, as a traceback shows it: modules, functions and lines."""

import inspect
import itertools
import sys
import types
from collections.abc import Iterator, Mapping
from types import CodeType, FrameType
from typing import Any

_ITERATION = ("__next__", "__iter__")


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


def is_generator(frame: FrameType) -> bool:
    """Whether the frame can yield."""
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def is_next_method(frame: FrameType) -> bool:
    """Whether the frame is that of an iterator's `__next__`."""
    return frame.f_code.co_name == "__next__"


def loop_frame() -> FrameType:
    """Returns the frame that asks for the next item, past generators and iterators that hand it on, such as tqdm."""
    for frame in stack():
        hands_on = is_generator(frame) or frame.f_code.co_name in _ITERATION
        if frame.f_back is None or not (hands_on or package_of(frame.f_globals) == "coxless"):
            return frame
    raise AssertionError("a stack has an outermost frame")


def caller() -> FrameType:
    """The innermost frame outside of coxless."""
    return next(frame for frame in stack() if package_of(frame.f_globals) != "coxless")


def is_called_from(module: types.ModuleType) -> bool:
    """Whether a function of this module is running in this thread."""
    return any(frame.f_globals is vars(module) for frame in stack())


def site_of(frame: FrameType) -> str:
    """A name for the frame's present line that edits of other functions leave alone."""
    return f"{frame.f_code.co_qualname}+{frame.f_lineno - frame.f_code.co_firstlineno}"


def local_of(frame: FrameType, name: str) -> Any:
    """The value of a local variable, or None."""
    return frame.f_locals.get(name)


def frames_between() -> list[FrameType]:
    """The script's generators and iterators through which a loop is asking for its next item, from the innermost."""
    loop = loop_frame()
    inner = itertools.takewhile(lambda each: each is not loop, stack())
    return [each for each in inner if package_of(each.f_globals) != "coxless"]


def is_renewing() -> bool:
    """Whether the caller is a `__next__` that handles the end of one pass, and so expects an item of the next."""
    return is_next_method(caller()) and isinstance(sys.exception(), StopIteration)

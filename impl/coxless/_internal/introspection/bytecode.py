"""Reads of bytecode that serve more than the inference. The engine may not import this module."""

import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType, FrameType, FunctionType, TracebackType

from coxless._internal.introspection.heap import referrers


def instruction(frame: FrameType) -> str:
    """The name of the instruction that the frame is at."""
    code, at = frame.f_code.co_code, frame.f_lasti
    while dis.opname[code[at]] in ("CACHE", "EXTENDED_ARG"):
        at += -2 if dis.opname[code[at]] == "CACHE" else 2
    return dis.opname[code[at]]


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
    return any(each.tb_lasti == frame.f_lasti for each in referrers(frame, TracebackType))


@functools.lru_cache(maxsize=4096)
def stored_in(code: CodeType, *, attributes: bool) -> frozenset[str]:
    """The globals and cells, or else the attributes, that a function and those within it assign or delete."""
    if attributes:
        names = set(_stored_attributes(code))
    else:
        names = {
            each.argval
            for each in dis.get_instructions(code)
            if each.opname.startswith(("STORE_", "DELETE_")) and each.opname.endswith(("GLOBAL", "DEREF"))
        }
    inner = [stored_in(each, attributes=attributes) for each in code.co_consts if isinstance(each, CodeType)]
    return frozenset(names).union(*inner)


def _stored_attributes(code: CodeType) -> Iterator[str]:
    """Reads the bytes: each restart asks this of all methods of DDP and Optimizer, and `dis` is slow."""
    wanted, high = (dis.opmap["STORE_ATTR"], dis.opmap["DELETE_ATTR"]), 0
    for operation, argument in zip(code.co_code[::2], code.co_code[1::2], strict=True):
        if operation in wanted:
            yield code.co_names[high | argument]
        high = (high | argument) << 8 if operation == dis.EXTENDED_ARG else 0


def assignments(cls: type, *, skipped: str = "") -> list[frozenset[str]]:
    """For each method that a class defines itself, but for the skipped one, the attributes that it assigns."""
    methods = [
        inspect.unwrap(each) for name, each in vars(cls).items() if type(each) is FunctionType and name != skipped
    ]
    return [stored_in(each.__code__, attributes=True) for each in methods if type(each) is FunctionType]

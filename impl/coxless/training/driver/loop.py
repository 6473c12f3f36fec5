"""An iterator that tells when a `for` loop leaves it, and whether an exception did that."""

import dis
import gc
import inspect
import sys
from collections.abc import Callable, Generator, Iterator
from types import TracebackType
from typing import TypeVar

T = TypeVar("T")


class Loop(Iterator[T]):
    """Wraps a generator, which learns of a `break` only when its last reference goes: a progress bar keeps one."""

    def __init__(self, items: Generator[T, None, None], left: Callable[[bool], None]) -> None:
        """left: called with whether an exception has left the loop."""
        self._items, self._left = items, left

    def __next__(self) -> T:
        return next(self._items)

    def __iter__(self) -> Iterator[T]:
        for item in self._items:
            try:
                yield item
            except GeneratorExit:
                self._left(is_unwinding())
                raise

    def close(self) -> None:
        """Leave the loop."""
        if self._items.gi_suspended:  # type: ignore[attr-defined]
            self._left(sys.exception() is not None)
        self._items.close()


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

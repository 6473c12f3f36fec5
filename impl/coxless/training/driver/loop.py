"""An iterator that tells when a `for` loop leaves it, and whether an exception did that."""

import sys
from collections.abc import Callable, Generator, Iterator
from typing import TypeVar

from coxless._internal.introspection.bytecode import is_unwinding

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

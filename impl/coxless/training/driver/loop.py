"""An iterator that reports when a `for` loop exits early, and whether by `break` or by an exception."""

import sys
from collections.abc import Callable, Generator, Iterator

from coxless._internal.introspection.bytecode import is_unwinding


class Loop[T](Iterator[T]):
    """Wraps a generator to notice a `break` at once, even if a progress bar keeps the generator alive."""

    def __init__(self, items: Generator[T], left: Callable[[bool], None]) -> None:
        """Wraps `items`. On an early exit `left` is called, with True if an exception has caused it."""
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
        """Close the wrapped generator. If it is unfinished, first report the early exit to the `left` callback."""
        if self._items.gi_suspended:  # type: ignore[attr-defined]
            self._left(sys.exception() is not None)
        self._items.close()

"""An iterator that reports when a `for` loop exits early, and whether by `break` or by an exception."""

import sys
from collections.abc import Callable, Generator, Iterator

from coxless._internal.introspection.bytecode import is_unwinding


class Loop[T](Iterator[T]):
    """Wraps a generator to notice a `break` at once, even if a progress bar keeps the generator alive."""

    def __init__(self, items: Generator[T], left: Callable[[bool], None]) -> None:
        """Wraps `items`. `left` is called when a `for` loop over this object exits before `items` is exhausted.

        Its argument is True if an exception has ended that loop, and False after a `break` or `return`.
        """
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
        """Close the wrapped generator. If it has begun and not ended, first call the constructor's `left`.

        `left` gets True if an exception is being handled.
        """
        if self._items.gi_suspended:  # type: ignore[attr-defined]
            self._left(sys.exception() is not None)
        self._items.close()

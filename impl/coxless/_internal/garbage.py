"""Pauses the cyclic garbage collector.

Patches:
    - The garbage collector is off, for all threads, while a savepoint is copied or parsed. Temporary objects would
      trigger full collections.
"""

import gc
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_lock = threading.RLock()  # a signal handler may pause, too
_pauses: list[bool] = []
"""For each open pause, in the order of their beginning: whether the collector was enabled before it."""


@contextmanager
def no_garbage_collection() -> Iterator[None]:
    """Disable automatic collections. When the last pause of any thread ends, the script's own setting is back."""
    with _lock:
        _pauses.append(gc.isenabled())
        gc.disable()
    try:
        yield
    finally:
        with _lock:
            if _pauses.pop():
                gc.enable()


class Reference:
    """A weak reference, also to an object that has none, such as a list."""

    def __init__(self, value: Any) -> None:
        try:
            self._held, self._reference = None, weakref.ref(value)
        except TypeError:
            self._held = value

    def get(self) -> Any:
        """None once the script has let go of it."""
        if self._held is None:
            return self._reference()
        return self._held if sys.getrefcount(self._held) > 2 else None  # the attribute, and the argument

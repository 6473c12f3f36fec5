"""Pauses the cyclic garbage collector."""

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager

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

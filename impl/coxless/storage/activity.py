"""Progress reports from storage calls, by which a caller tells a slow write from a hung one."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_listener: ContextVar[Callable[[int], None]] = ContextVar("listener", default=lambda silent_bytes: None)


@contextmanager
def reported_to(listener: Callable[[int], None]) -> Iterator[None]:
    """Within the block, pass this thread's progress reports (`moved`) to `listener`."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


def moved(silent_bytes: int = 0) -> None:
    """Report progress of storage I/O. `silent_bytes` is the size of a next call that reports none, like `fsync`."""
    _listener.get()(silent_bytes)

"""Signs that a storage still answers, from which a launcher tells a slow write from a hung one."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_listener: ContextVar[Callable[[int], None]] = ContextVar("listener", default=lambda silent_bytes: None)


@contextmanager
def reported_to(listener: Callable[[int], None]) -> Iterator[None]:
    """Within the block, pass this thread's calls of `moved` on."""
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


def moved(silent_bytes: int = 0) -> None:
    """Report progress. silent_bytes: the size of a call that begins now and reports none, such as `fsync`."""
    _listener.get()(silent_bytes)

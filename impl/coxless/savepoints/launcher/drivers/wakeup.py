"""Wakes the supervisor's thread, so that it can poll rarely while the ranks train."""

from contextlib import suppress
from queue import Empty, SimpleQueue


class Wakeup:
    """An auto-reset event with one waiter. Unlike `threading.Event`, a signal handler may set it."""

    def __init__(self) -> None:
        self._pending: SimpleQueue[None] = SimpleQueue()

    def set(self) -> None:
        """End the present `wait`, or else the next one."""
        if self._pending.empty():
            self._pending.put(None)

    def wait(self, seconds: float) -> None:
        """Sleep until `set` or the timeout."""
        with suppress(Empty):
            self._pending.get(timeout=seconds)

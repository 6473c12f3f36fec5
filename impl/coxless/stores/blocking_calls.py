"""Runs calls that may block forever in threads of their own, and waits for them with a deadline.

TCPStore's own timeouts assume a live server. With a stopped server even `clone()` blocks until the server resumes, and
nothing can end such a call from outside before it has a socket. So an `Attempt` makes the call in a thread of its own,
and its caller waits only until the deadline. Afterwards the blocked thread is all that is left of the call.

At exit, no thread of the library may be inside torch. During shutdown, CPython blocks a daemon thread for good if it
tries to retake the GIL, so that thread would never release what it holds there. So at exit the library unblocks the
calls in flight, and joins the threads that it cannot unblock, such as one that connects: for up to `EXIT_LIMIT`, or
until their own timeout if that would expire while the interpreter shuts down.
"""

import atexit
import ctypes
import math
import os
import threading
import time
import weakref
from collections.abc import Callable

EXIT_LIMIT = 2.0
"""How long (s) the end of the process waits for a call that shows no sign of ending."""
SHUTDOWN = 5.0
"""Seconds that are allowed for the shutdown of the interpreter."""

_threads: weakref.WeakKeyDictionary[threading.Thread, float] = weakref.WeakKeyDictionary()
"""For each thread, when its call times out, on `time.monotonic()`."""
_lock = threading.Lock()
_with_threads: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()


class Attempt[T]:
    """A call of `action` in a thread of its own, which starts at once."""

    def __init__(self, action: Callable[[], T], timeout: float | None = None) -> None:
        """Start calling `action` in a new daemon thread.

        `timeout` is the seconds after which the action gives up by itself, or None. It is not enforced: it only tells
        the process's exit how long to wait for the thread.
        """
        self.began = time.monotonic()
        self._action = action
        self._result: T
        self._error: BaseException | None = None
        self._ended = threading.Event()
        self._close: list[Callable[[T], object]] = []
        start_in_torch(self._run, "coxless-connect", timeout)

    def _run(self) -> None:
        try:
            self._result = self._action()
        except BaseException as error:  # noqa: BLE001  (raised in the caller's thread)
            self._error = error
        finally:
            self._ended.set()
        self._close_if_abandoned()

    def abandon(self, close: Callable[[T], object]) -> None:
        """Give up on the background call, which keeps running. Its result, now or later, is passed to `close`."""
        self._close.append(close)
        self._close_if_abandoned()

    def _close_if_abandoned(self) -> None:
        if not self._ended.is_set() or self._error is not None:
            return
        try:
            close = self._close.pop()  # both threads may come here at once, and only one gets it
        except IndexError:
            return
        close(self._result)

    def ended(self, limit: float) -> bool:
        """Wait at most `limit` seconds for the background call to end, and return whether it has."""
        return self._ended.wait(max(0.0, limit))

    def result(self) -> T:
        """Return the background call's result, or raise its exception. Call this only after `ended` returned True."""
        if self._error is not None:
            raise self._error
        return self._result


def start_in_torch(target: Callable[[], object], name: str, timeout: float | None = None) -> None:
    """Run `target`, which may block inside torch, in a daemon thread that is joined at exit, for a limited time.

    `timeout` is the seconds after which `target` gives up by itself, or None. It only tells the exit how long to wait.
    """
    thread = threading.Thread(target=target, name=name, daemon=True)
    timeout_at = math.inf if timeout is None else time.monotonic() + timeout
    with _lock:
        _threads[thread] = timeout_at
    thread.start()


def at_end(free: Callable[[], object], in_flight: Callable[[], bool]) -> None:
    """Register a function that ends blocked calls when the process exits.

    Args:
        free: Called at exit. It makes the blocked calls return.
        in_flight: Whether a call is still blocked. The exit waits until none is, for at most `EXIT_LIMIT`.
    """

    def end() -> None:
        deadline = time.monotonic() + EXIT_LIMIT
        free()
        while in_flight() and time.monotonic() < deadline:
            time.sleep(0.005)

    atexit.register(end)


def leak_in_forks[T](thing: T) -> T:
    """Keep forked children from ever destroying `thing`, even at interpreter shutdown, and return `thing`.

    The destructors of a process group and of a store server join their threads. A forked child has none of those
    threads, and would hang.
    """
    _with_threads[id(thing)] = thing  # a backend of the user's need not be hashable
    return thing


def _after_fork() -> None:
    global _lock
    _lock = threading.Lock()
    for thing in _with_threads.values():
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


os.register_at_fork(after_in_child=_after_fork)


@atexit.register
def _wait_for_threads() -> None:
    deadline = time.monotonic() + EXIT_LIMIT
    with _lock:
        threads = sorted(_threads.items(), key=lambda each: each[1])
    for thread, _ in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    for thread, timeout_at in threads:
        if timeout_at < time.monotonic() + SHUTDOWN:
            thread.join(max(0.0, timeout_at + SHUTDOWN - time.monotonic()))

"""Ends store calls that are blocked for too long, from another thread.

A thread that is blocked inside torch can neither look at a clock nor handle a signal. So one thread of the process, the
watchdog, looks at all connections ten times a second. It frees a call when

- its reply is overdue;
- the deadline of its caller has passed;
- the store has moved to another server. Then it also breaks a connection that is idle;
- a signal has come, other than a notification such as SIGCHLD. Python runs a signal's handler in the main thread,
  between two of its instructions. Without the watchdog, Ctrl-C would wait for the reply of a stopped store.
"""

import os
import signal
import socket
import threading
import time
import weakref
from typing import Protocol

from coxless._internal.threads import ThreadFailure
from coxless.stores.blocking_calls import at_end

_TICK = 0.1
"""Seconds between checks of the connections."""
_SIGNAL_TICKS = 4
"""This many ticks after a signal, the watchdog unblocks a call in flight, so that the handler can run. That is longer
than the usual wait at a barrier: a healthy store must not lose a connection to each signal."""
_NOTIFICATIONS = frozenset({signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH, signal.SIGPROF})
"""Signals whose handlers can wait for the end of a call. Each DataLoader worker that exits causes a SIGCHLD."""
_PAST_DEADLINE = 2
"""A call is ended only after this many ticks past its deadline. So a healthy store has time to answer, even a wait that
ends at the deadline itself."""


class Watched(Protocol):
    """The part of a `Connection` that the watchdog uses."""

    flight: int
    """A counter that grows by one when a store call begins and when it ends: odd while a call is in flight."""
    broken: bool
    """Whether the connection is unusable already, so that the watchdog need not shut it down."""
    deadline: float
    """The time, on time.monotonic(), shortly after which the watchdog aborts any store call in flight."""
    reply_limit: float
    """How long (s) a store call may wait for its reply before the watchdog aborts it."""

    @property
    def is_stale(self) -> bool:
        """Whether the store has moved to another server since the connection was made."""

    def shut_down(self, silent: float = 0.0) -> None:
        """Mark the connection as broken and shut its socket down, if it has one, so that a blocked call raises.

        `silent` is how long (s) an overdue call has had no reply; 0 if the connection is broken for another reason.
        Nothing happens if the server is known to be slow and is allowed that long (`Guard.slack`).
        """


class Watchdog:
    """A thread that unblocks overdue store calls, on all connections of the process.

    It measures a reply's delay in its own ticks, not by a clock. So a process that was stopped (SIGSTOP) does not take
    its own pause for an outage of the store.
    """

    def __init__(self) -> None:
        # Not a WeakSet, which has no order: a simulated run is to be repeated exactly.
        self._connections: weakref.WeakKeyDictionary[Watched, None] = weakref.WeakKeyDictionary()
        self._lock = threading.Lock()
        self._pid = 0
        self._signals = SignalWakeup()

    def watch(self, connection: Watched) -> None:
        """Abort the connection's overdue calls from now on, until `forget` or until nothing else refers to it."""
        self._signals.install()
        with self._lock:
            self._connections[connection] = None
            if self._pid != os.getpid():  # threads do not survive a fork
                self._pid = os.getpid()
                self._start()

    def _start(self) -> None:
        failure = ThreadFailure("watches the calls to the store", self._replace)
        threading.Thread(target=failure(self._run), name="coxless-watchdog", daemon=True).start()

    def _replace(self, _: Exception) -> None:
        """Restart the watchdog thread after it has died, and break all connections, since calls went unwatched."""
        self._start()
        self.free_all()

    def forget(self, connection: Watched) -> None:
        """Stop watching the connection."""
        with self._lock:
            self._connections.pop(connection, None)

    def after_fork(self) -> None:
        """In a forked child, forget the parent's connections: shutting their sockets down would break them for both."""
        self._connections = weakref.WeakKeyDictionary()
        self._lock = threading.Lock()
        self._signals.after_fork()

    def free_all(self) -> None:
        """Break all watched connections, which ends their blocked calls if the store exposes a socket (TCPStore)."""
        with self._lock:
            connections = list(self._connections)
        for connection in connections:
            connection.shut_down()

    def in_flight(self) -> bool:
        """Whether any connection has a call in flight."""
        with self._lock:
            return any(connection.flight % 2 for connection in self._connections)

    def _run(self) -> None:
        flights: weakref.WeakKeyDictionary[Watched, tuple[int, int, int]] = weakref.WeakKeyDictionary()
        since_signal = _SIGNAL_TICKS
        while True:
            time.sleep(_TICK)
            since_signal += 1
            if self._signals.arrived() and since_signal > _SIGNAL_TICKS:  # else an earlier one is still followed up
                since_signal = 0
            with self._lock:
                connections = list(self._connections)
            for connection in connections:
                flight = connection.flight
                before, ticks, late = flights.get(connection, (flight, 0, 0))
                ticks = ticks + 1 if flight % 2 and flight == before else 0
                late = late + 1 if ticks and time.monotonic() > connection.deadline else 0
                flights[connection] = (flight, ticks, late)
                overdue = ticks * _TICK > connection.reply_limit or late >= _PAST_DEADLINE
                signalled = since_signal == _SIGNAL_TICKS and ticks >= _SIGNAL_TICKS
                if not connection.broken and (overdue or signalled or connection.is_stale):
                    # A call that a signal ends says nothing about the store: its reply was still to come.
                    connection.shut_down(ticks * _TICK if overdue else 0.0)
                del connection  # or the last one would keep its socket open
            del connections  # or the list would keep them alive until the next tick


class SignalWakeup:
    """Tells any thread that the process has received a signal, by the file descriptor of `signal.set_wakeup_fd`.

    It reports nothing before `install` was called in the main thread, or if another library (asyncio) uses that
    descriptor. A signal that finds the main thread blocked then waits until the reply is overdue.
    """

    def __init__(self) -> None:
        self._pid = 0
        self._read: socket.socket | None = None
        self._write: socket.socket | None = None

    def install(self) -> None:
        """Start to record signals, with `signal.set_wakeup_fd`, once in each process.

        It does nothing outside the main thread, or if another library has set a wakeup descriptor.
        """
        if self._pid == os.getpid() or threading.current_thread() is not threading.main_thread():
            return
        self._pid = os.getpid()
        read, write = socket.socketpair()
        read.setblocking(False)
        write.setblocking(False)
        before = signal.set_wakeup_fd(write.fileno(), warn_on_full_buffer=False)
        if before != -1:
            signal.set_wakeup_fd(before)
            return
        self._read, self._write = read, write

    def after_fork(self) -> None:
        """In a forked child, unset the inherited wakeup descriptor, or the parent would see the child's signals."""
        if self._write is not None:
            before = signal.set_wakeup_fd(-1)
            if before != self._write.fileno():  # another library has replaced it
                signal.set_wakeup_fd(before)
        self._read = self._write = None

    def arrived(self) -> bool:
        """Whether a signal with a Python handler has come since the last call.

        Mere notifications, such as SIGCHLD and SIGWINCH, do not count.
        """
        if self._read is None:
            return False
        try:
            return not _NOTIFICATIONS.issuperset(self._read.recv(65536))
        except BlockingIOError:
            return False


watchdog = Watchdog()
"""The watchdog of this process."""
at_end(watchdog.free_all, watchdog.in_flight)
os.register_at_fork(after_in_child=watchdog.after_fork)

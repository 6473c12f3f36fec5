"""SIGTERM handling: the rank finishes its loop body and exits, and the other ranks continue."""

import _thread
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import FrameType, TracebackType

from coxless._internal.introspection.frames import caller_of, callers_from

EXIT_CODE = 128 + signal.SIGTERM
PATIENCE = 3.0
"""Seconds after SIGTERM in which a rank still waits for other ranks: in a collective, or in the vote on its update."""
REPEATED = 1.0
"""Seconds after SIGTERM in which another one is ignored: some launchers send two at once."""
RETRY = 0.5
"""Seconds after which a wait is interrupted again, since Python drops an exception raised in a finalizer."""


class Terminated(SystemExit):
    """Exits a rank that has received SIGTERM, with code 143."""

    def __init__(self) -> None:
        super().__init__(EXIT_CODE)


class Termination:
    """A SIGTERM handler that defers the exit until no work is lost by it.

    Use it as a context manager around a wait for other ranks. SIGTERM then raises `Terminated` in the block (see
    `waiting`), or at its start if the signal came earlier.
    """

    def __init__(self) -> None:
        self._asked: float | None = None
        """When this rank learned of a SIGTERM to itself or to its replica, on time.monotonic()."""
        self._signalled: float | None = None
        """When the first SIGTERM came to this process itself."""
        self._process = 0
        self._waiter: FrameType | None = None
        """The frame of the `with` block."""
        self._patient = False
        self._retrying = False
        self.agreed: bool | None = None
        """In a sharded replica, whether its ranks have agreed to exit, so all save the same step. Otherwise None."""

    @property
    def is_due(self) -> bool:
        """Whether this rank has to exit for a SIGTERM. In a sharded replica, only once all its ranks know of one."""
        return self.asked if self.agreed is None else self.agreed

    def agree(self) -> None:
        """Record that some rank of this sharded replica has received SIGTERM, so that this rank exits too."""
        self.agreed, self._asked = True, self._asked or time.monotonic()

    @property
    def asked(self) -> bool:
        """Whether this process has received SIGTERM, or has learned that another rank of its replica has."""
        return self._asked is not None

    def install(self) -> None:
        """Install the SIGTERM handler. Does nothing outside the main thread, or if SIGTERM has a foreign handler."""
        if threading.current_thread() is not threading.main_thread():
            return
        handler = signal.getsignal(signal.SIGTERM)
        earlier = getattr(handler, "__self__", None)
        if isinstance(earlier, Termination):  # that of an earlier loop, whose iterator is still alive
            self._asked, self._signalled = earlier._asked, earlier._signalled
        elif handler is not signal.SIG_DFL:
            return
        self._process = os.getpid()
        signal.signal(signal.SIGTERM, self._note)

    def uninstall(self) -> None:
        """Restore the default SIGTERM action, unless the signal has come, or another handler was installed since."""
        if not self._process or self.asked:
            return
        self._process = 0  # another thread cannot remove the handler, which then ends the process itself
        if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGTERM) == self._note:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def or_trouble(self, trouble: Callable[[], str | None]) -> Callable[[], str | None]:
        """Wrap `trouble`, a function that returns why to abort a collective, or None.

        The wrapper also returns a reason once `PATIENCE` seconds have passed since SIGTERM.
        """

        def reason() -> str | None:
            if self._asked is not None and time.monotonic() - self._asked > PATIENCE:
                return "this rank got SIGTERM, and the others take too long"
            return trouble()

        return reason

    def waiting(self, *, patient: bool) -> Termination:
        """Return this object as the context manager for one wait for other ranks, in which SIGTERM raises `Terminated`.

        If `patient`, and always in a sharded replica, a signal in the block raises only after `PATIENCE` seconds, so
        that the wait can still finish. If `is_due` already, entering the block raises at once.
        """
        self._patient = patient
        return self

    def __enter__(self) -> None:
        self._waiter = caller_of()
        if self.is_due:
            self._waiter = None
            raise Terminated
        if self.agreed is not None:  # the replica's other ranks may not know of the signal, and finish this wait
            self._patient = True
            if self.asked and self._process:
                self._asked = time.monotonic()
                _thread.start_new_thread(self._retry, (threading.get_ident(),))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._waiter, self._patient = None, False

    def _note(self, _: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        retrying, self._retrying = self._retrying, False
        second = self._signalled is not None and not retrying
        self._asked, self._signalled = self._asked or now, self._signalled or now
        if os.getpid() != self._process or (second and now - self._signalled > REPEATED):
            # A process that this one has forked, a training that is over, or a second SIGTERM.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            os.kill(os.getpid(), signal.SIGTERM)
        # Check the stack for the wait, since `Terminated` may have been raised before `__exit__` could run.
        if second or not any(caller is self._waiter for caller in callers_from(frame)):
            return
        with suppress(RuntimeError):  # no thread starts while the interpreter ends
            _thread.start_new_thread(self._retry, (threading.get_ident(),))  # `threading` would take locks
        if not isinstance(sys.exception(), Terminated) and not (self._patient and now - self._asked < PATIENCE):
            raise Terminated

    def _retry(self, thread: int) -> None:
        time.sleep(RETRY)
        if signal.getsignal(signal.SIGTERM) == self._note and self._waiter is not None:
            self._retrying = True
            signal.pthread_kill(thread, signal.SIGTERM)

"""A thread that aborts a backend such as NCCL, whose collectives wait for ever for a rank that is gone.

The training thread cannot be relied on for that. Its loop body may be in `torch.cuda.synchronize()`, which waits for
the gradients' pending all-reduce. And an abort may block.

An abort frees the communicator, and torch does not keep other threads from using it meanwhile. Its `wait` on failed
work even aborts once more. So each call into the backend goes through the sentinel, which refuses it after a failure.
"""

import logging
import os
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from coxless._internal.pytorch.error_texts import reason_of
from coxless._internal.reasons import Elsewhere
from coxless.stores.blocking_calls import at_end
from coxless.training.group.nccl import link_error, make_current

logger = logging.getLogger(__name__)

LOOK_AFTER = 1.0
"""The sentinel checks pending work once the training thread has not done so for this many seconds."""
LOOK_EVERY = 0.25
"""Seconds between the sentinel's checks."""
ABORT_PATIENCE = 1.0
"""Seconds for which `close` waits for the abort, which goes on after that."""
CALL_PATIENCE = 0.5
"""Seconds for which an abort waits for a call into the backend. A longer one is blocked by a hung collective."""

_sentinels: weakref.WeakSet[Sentinel] = weakref.WeakSet()


class Sentinel:
    """A watchdog thread that aborts one backend: on request, when a callback reports a fault, or after a timeout."""

    def __init__(
        self, backend: Any, timeout: float, lookout: Callable[[], str | None] | None, device: torch.device | None
    ) -> None:
        """Start a watchdog thread that aborts `backend` when a pending collective cannot complete.

        Args:
            backend: A torch backend such as NCCL's.
            timeout: How many seconds a collective may take.
            lookout: Returns a reason to abort, or None. Polled while the training thread does not check the collective.
            device: The device that is made current for the abort.
        """
        self.failure: str | None = None
        """Why the backend was aborted, or None. Set before the abort, since aborted work looks like successful work."""
        self._timeout, self._lookout = timeout, lookout
        self._pending: tuple[float, Any] | None = None  # the latest launch's time, and its work (None while launching)
        self._looked = 0.0
        self._backend, self._in_use, self._is_collecting, self._is_closed = backend, threading.Lock(), False, False
        self._tripped, self._pid = threading.Event(), os.getpid()
        self._thread = threading.Thread(target=self._run, args=(device,), name="coxless-sentinel", daemon=True)
        self._thread.start()
        _sentinels.add(self)

    def use[T](self, call: Callable[..., T], *arguments: Any) -> T:
        """Call into the backend. No abort overlaps the call, unless it blocks. Raise RuntimeError after a failure."""
        with self._in_use:
            if self.failure is not None:
                raise RuntimeError(self.failure)
            return call(*arguments)

    def has_ended(self, work: Any) -> bool:
        """Whether a collective has completed or failed, or the backend was given up."""
        with self._in_use:
            return self.failure is not None or work.is_completed()

    def collect(self, work: Any) -> None:
        """Raise RuntimeError if a collective that has ended has failed, or the backend was given up."""
        self.use(self._collect, work)

    def _collect(self, work: Any) -> None:
        self._is_collecting = True
        try:
            work.wait()  # after an error, torch aborts in here
        finally:
            self._is_collecting = False

    def link_error(self) -> str | None:
        """Return the error of the backend's network, if any. It does not block."""
        if not self._in_use.acquire(blocking=False):
            return None
        try:
            return self.failure or link_error(self._backend)
        except RuntimeError as error:
            return reason_of(error)
        finally:
            self._in_use.release()

    def expect(self, work: Any) -> None:
        """Record torch's `Work` of the latest collective as pending, and restart the watchdog's timeout.

        Also call it with None just before the launch of a collective, since the launch can block too.
        """
        self._looked = time.monotonic()
        self._pending = self._looked, work

    def looked(self) -> None:
        """Record that the training thread has just checked the pending collective, so the watchdog thread need not."""
        self._looked = time.monotonic()

    def rest(self) -> None:
        """Record that no collective is pending."""
        self._pending = None

    def trip(self, reason: str) -> None:
        """Ask the watchdog thread to abort the backend. `failure` keeps the first `reason`. Any thread may call it."""
        self.failure = self.failure or reason
        self._tripped.set()

    @property
    def is_running(self) -> bool:
        """Whether the watchdog thread is alive, which it is until the abort has finished."""
        return self._thread.is_alive()

    def close(self, *, wait: bool = True) -> None:
        """Abort the backend and end the watchdog thread. With `wait`, wait up to ABORT_PATIENCE seconds for that."""
        if not self._is_closed:
            self._is_closed = True
            self.trip(Elsewhere("the process group of this epoch is closed"))
            if wait and self._thread is not threading.current_thread():  # a finalizer runs on any thread
                self._thread.join(ABORT_PATIENCE)

    def _run(self, device: torch.device | None) -> None:
        with suppress(RuntimeError):  # now, since the driver may block that call later
            make_current(device)
        while not self._tripped.wait(LOOK_EVERY):
            if reason := self._trouble():
                self.trip(reason)
        while not (is_idle := self._in_use.acquire(timeout=CALL_PATIENCE)) and self._is_collecting:
            pass
        if is_idle:
            self._in_use.release()
        _abort(self._backend)
        self._backend = self._pending = None

    def _trouble(self) -> str | None:
        pending, now = self._pending, time.monotonic()
        if pending is None or now - self._looked < LOOK_AFTER:
            return None
        # Query the work last, since that can block while another thread waits for the device.
        since, work = pending
        try:
            reason = (self._lookout() if self._lookout is not None else None) or self.link_error()
            if reason is None and now - since > self._timeout and (work is None or not work.is_completed()):
                reason = overdue(self._timeout)
        except Exception as error:  # noqa: BLE001  (without this thread, a wait inside the backend would never end)
            reason = str(error) if isinstance(error, RuntimeError) else f"the collective cannot be watched: {error!r}"
        return reason if self._pending is not None else None


def overdue(timeout: float) -> str:
    """Return the failure reason for a collective that has exceeded `timeout` seconds."""
    return Elsewhere(f"a collective has not completed within {timeout:g} s")


def await_aborts(timeout: float) -> bool:
    """Wait up to `timeout` seconds for the aborts that are under way in this process. Return whether all have ended.

    Until then an aborted collective may write to its tensor. And an abort frees memory, for which it would wait for
    the kernels of a new group.
    """
    deadline = time.monotonic() + timeout
    aborting = [each for each in list(_sentinels) if each.failure is not None and each._pid == os.getpid()]
    for sentinel in aborting:
        sentinel._thread.join(max(0.0, deadline - time.monotonic()))
    return not any(sentinel.is_running for sentinel in aborting)


def _abort(backend: Any) -> None:
    try:
        if hasattr(backend, "abort"):
            backend.abort()
    except Exception as error:  # noqa: BLE001  (the group is dropped in any case)
        logger.warning("the process group could not be aborted: %s", str(error).partition("\n")[0])


def _close_all() -> None:
    for sentinel in list(_sentinels):
        if sentinel.is_running:  # in a forked child none is
            sentinel.close(wait=False)


# An abort that returns from torch while the interpreter ends would end a finished script with SIGABRT.
at_end(_close_all, lambda: any(sentinel.is_running for sentinel in list(_sentinels)))

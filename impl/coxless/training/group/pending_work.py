"""Short waits for pending collectives, and a background thread for those that were abandoned."""

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from queue import Empty, SimpleQueue
from typing import Any

import torch
from torch.distributed import Work

from coxless._internal.pytorch.c10d import interfaces_of
from coxless.errors import CoxlessError
from coxless.stores.blocking_calls import start_in_torch

logger = logging.getLogger(__name__)

_Parked = tuple[Work, tuple[object, ...]]

POLL_INTERVAL = 0.02
"""Seconds between polls of abandoned collectives. Peers may stay blocked until the process group is dropped."""
IDLE = 1.0
"""The background thread's longest wait for a job, in seconds, while it keeps no abandoned collective."""
FIRST_NAP, LONGEST_NAP, NAP_SHARE = 30e-6, 1e-3, 1 / 400
"""The seconds between two polls of a collective: that share of the wait so far, within those bounds."""
LAST_WORK = 1.0
"""Seconds to wait for aborted collectives to end."""
_UNUSED_TAG = 0x7FFF0000
_MOST_INTERFACES = 8


class Background:
    """A daemon thread that keeps abandoned collectives alive until they end, and runs clean-up jobs in order.

    Dropping a process group while its work is pending blocks until the group's timeout. So a group that was given up
    is parked here, together with the buffers that the work may still write into, and its last reference goes away only
    after the work has completed.
    """

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._parked: list[_Parked] = []
        self._thread: threading.Thread | None = None
        self._lock = threading.RLock()  # reentrant: a finalizer may make a call
        self._ending = False

    @property
    def pending(self) -> int:
        """The number of abandoned collectives that are held here and have not ended yet."""
        return len(self._parked)

    def hold(self, work: Work, *things: object) -> None:
        """Keeps the collective `work` and the objects `things` alive until it ends, so the caller can drop them."""
        with self._lock:
            self._parked.append((work, things))
        self.call(lambda: None)  # wakes the thread

    def call(self, job: Callable[[], object]) -> None:
        """Queues `job` for the background thread. Its errors are only logged, so use this only for clean-up."""
        self._jobs.put(job)
        self.start()

    def flush(self, timeout: float) -> bool:
        """Waits up to `timeout` seconds for the jobs queued so far. Returns whether they are done."""
        done = threading.Event()
        self.call(done.set)
        return done.wait(timeout)

    def settle(self, timeout: float) -> bool:
        """Waits up to `timeout` seconds for all queued jobs and abandoned collectives. Returns whether all ended."""
        deadline = time.monotonic() + timeout
        flushed = self.flush(timeout)
        while self._parked and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL / 4)
        return flushed and not self._parked

    def start(self) -> None:
        """Starts the background thread, if it does not run yet."""
        with self._lock:
            if self._thread is None:
                # A daemon: at the end of the process the operating system frees what is still pending.
                self._thread = threading.Thread(target=self._run, name="coxless-background", daemon=True)
                self._thread.start()

    def end(self, last: Callable[[], object]) -> None:
        """Queues `last` as the final job, and lets the thread exit once idle. A later job starts a new thread.

        This call starts no thread: if the thread is not running, `last` stays in the queue.
        """
        self._jobs.put(last)
        self._ending = True

    def _run(self) -> None:
        while True:
            self._drop_completed()
            try:
                job = self._jobs.get(timeout=POLL_INTERVAL if self._parked else IDLE)
            except Empty:
                with self._lock:
                    if self._ending and not self._parked and self._jobs.empty():
                        self._thread = None
                        return
                continue
            try:
                job()
            except Exception as error:  # noqa: BLE001  clean-up is a hint; a failing one must not end the thread
                logger.debug("clean-up failed: %s", str(error).partition("\n")[0])
            del job  # or the thread would keep what the call refers to until the next one

    def _drop_completed(self) -> None:
        with self._lock:
            split: tuple[list[_Parked], list[_Parked]] = [], []
            for entry in self._parked:
                split[entry[0].is_completed()].append(entry)
            self._parked = split[False]
        # The completed collectives go out of scope here, so their process groups are destroyed on this thread.


def without_frames[E: BaseException](error: E) -> E:
    """Returns the error of a collective, stripped of the frames that it was raised in, so that it can be kept.

    Those frames refer to the process group and to buckets, and to the error's keeper. That cycle would last until the
    next full garbage collection, which may be hours away.
    """
    if error.__suppress_context__:
        error.__context__ = None
    return error.with_traceback(None)


def drop_gloo(owned: list[Any], background: Background, *, abort: bool) -> None:
    """Destroys a Gloo backend on another thread, since that takes 10 ms for each connection.

    If no thread can be started, as at the process's exit, it drops the backend on this thread and ignores `abort`.

    Args:
        owned: A list whose only element is the backend. It is emptied, which drops the caller's reference.
        background: The thread that keeps the backend's abandoned collectives, and closes its store connection.
        abort: Close the backend's sockets first, so that pending collectives fail and stop blocking the other ranks.
    """

    def drop() -> None:
        if abort:
            disconnect(owned[0])
            background.settle(LAST_WORK)  # the process joins this thread at exit, but not the background thread
        owned.clear()
        background.flush(LAST_WORK / 4)  # the background thread now closes the group's connection to the store

    if threading.main_thread().is_alive():  # else the process ends, and no thread can be started
        with suppress(RuntimeError):
            return start_in_torch(drop, "coxless-close")
    return owned.clear()


def disconnect(backend: Any) -> None:
    """Closes a Gloo backend's sockets, so that its pending collectives fail on all ranks.

    It does so by a receive that times out, after which Gloo closes them.
    """
    if backend.size() > 1:
        for interface in range(min(interfaces_of(backend), _MOST_INTERFACES)):  # the tag selects the network interface
            with suppress(RuntimeError):
                backend.recv_anysource([torch.empty(1, device="cpu")], _UNUSED_TAG + interface).wait(
                    timedelta(milliseconds=1)
                )


def wait_in_gloo(work: Any, seconds: float) -> bool:
    """Waits up to `seconds` for a Gloo collective. Returns whether it has ended, with or without an error."""
    try:
        work.wait(timedelta(seconds=seconds))
    except CoxlessError:
        raise
    except RuntimeError:
        return bool(work.is_completed())
    return True


def poll_until(has_ended: Callable[[], bool], seconds: float, began: float) -> bool:
    """Polls for up to `seconds`, in a wait that `began` then on `time.monotonic()`. Returns the last answer."""
    deadline = time.monotonic() + seconds
    while not has_ended():
        if (now := time.monotonic()) >= deadline:
            return False
        time.sleep(min(max(FIRST_NAP, NAP_SHARE * (now - began)), LONGEST_NAP))
    return True

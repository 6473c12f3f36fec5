"""Watches the pending work of all process groups of an entry, and aborts them all on the first failure."""

import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn, Protocol

from coxless.errors import CollectiveError
from coxless.savepoints.decorator.guard.channel import BrokenTransferError, Channel, Transfer
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.stores.blocking_calls import start_in_torch
from coxless.training.group.epoch_group import Watch
from coxless.training.group.pending_work import poll
from coxless.training.group.sentinel import overdue
from coxless.training.group.watch_schedule import WatchSchedule

LOOK_EVERY = 0.25
"""Seconds between two looks of the thread that stands in while the training thread does not wait in Python."""
LAST_WRITES = 0.5
"""Seconds for which the end of an entry waits until the operations that were cut off have noticed it."""


class Pending(Protocol):
    """An operation, as the supervisor sees it."""

    channel: Channel
    transfer: Transfer | None
    began: float

    def reap(self) -> str | None:
        """Takes note if it has ended. Returns a reason if it is overdue."""

    def give_up(self) -> None:
        """Lets go of the transfer, and fails whoever waits for its future."""


class Confirmation(Protocol):
    """That of a collective which the host has not waited for."""

    def wait(self) -> bool:
        """Waits for it. Raises Reenter, or RuntimeError if its group was destroyed before."""


class _Launch:
    def __init__(self, channel: Channel, timeout: float) -> None:
        self.channel, self.began, self._timeout = channel, time.monotonic(), timeout
        self.transfer: Transfer | None = None

    def reap(self) -> str | None:
        return overdue(self._timeout) if time.monotonic() - self.began > self._timeout else None

    def give_up(self) -> None:
        pass


class Supervisor:
    """Fails all groups of an entry together. It is made on the training thread."""

    def __init__(
        self, watch: Watch, lookout: Watch | None, on_collective: Callable[[str], object] | None, size: int
    ) -> None:
        self.failure: str | None = None
        self.schedule = WatchSchedule(size)
        self.ended = False
        self.pending: dict[Pending, None] = {}
        """What is watched. Each thread changes it by single operations, and reads a copy."""
        self.unconfirmed: dict[Channel, Confirmation] = {}
        """For each channel, that of its latest collective which only orders the stream. It covers the earlier ones."""
        self._posted: weakref.WeakSet[Pending] = weakref.WeakSet()
        self._watch, self._lookout, self._on_collective = watch, lookout, on_collective
        self._channels: list[Channel] = []
        self._dying: list[Transfer] = []
        self._training_thread, self._process = threading.get_ident(), os.getpid()
        self._watched = 0.0
        self._lock = threading.RLock()
        self._wake = threading.Event()
        self._looking = False

    @property
    def forked(self) -> bool:
        """Whether this is a child, such as a loader's worker: it has the sockets of the groups, but not the threads."""
        return os.getpid() != self._process

    @property
    def on_training_thread(self) -> bool:
        """Whether this is the thread that runs the function."""
        return threading.get_ident() == self._training_thread and not self.forked

    def is_given_up(self) -> bool:
        """Whether the groups are being closed, or have been."""
        return self.failure is not None or self.ended

    def adopt(self, channel: Channel) -> None:
        """From now on the channel is closed with the others."""
        with self._lock:
            self._channels.append(channel)
            if not self._looking:
                self._looking = True
                start_in_torch(self._look, "coxless-guard")
        self.check()

    def before(self, name: str) -> None:
        """Raises unless an operation may start."""
        if self.forked:
            raise RuntimeError(f"{name} was called in a forked process, such as a loader's worker: only a rank can")
        self.check()
        if self._on_collective is not None:
            try:
                self._on_collective(name)
            except CollectiveError as error:
                self.abandon(str(error))

    def confirm(self, but: Channel | None = None) -> None:
        """Waits until the collectives that have only ordered the stream are known to be true, or raises Reenter."""
        for channel, confirmation in list(self.unconfirmed.items()):
            if channel is not but:
                try:
                    confirmation.wait()
                except RuntimeError as error:
                    self.abandon(str(error))
                with self._lock:
                    if self.unconfirmed.get(channel) is confirmation:
                        del self.unconfirmed[channel]

    def confirm_later(self, channel: Channel, confirmation: Confirmation) -> None:
        """Notes a collective that only orders the stream."""
        with self._lock:
            self.unconfirmed[channel] = confirmation

    @contextmanager
    def launching(self, channel: Channel, timeout: float) -> Iterator[None]:
        """Watches a launch that may block, for at most `timeout` seconds."""
        launch = _Launch(channel, timeout)
        self.pending[launch] = None
        try:
            yield
        except BrokenTransferError as error:
            self.abandon(str(error))
        finally:
            self.pending.pop(launch, None)

    def post(self, work: Pending) -> None:
        """Notes a send or receive. It may rest for any time, so it is watched only once somebody waits for it."""
        with self._lock:
            self._posted.add(work)

    def check(self) -> None:
        """Raises Reenter after a failure, and RuntimeError after the entry."""
        if self.ended:
            raise RuntimeError(
                "this process group belongs to an earlier call of the elastic function: make groups, meshes and "
                "DistributedDataParallel inside the function, and keep none of them for the next call"
            )
        if self.failure is not None:
            self.abandon(self.failure)

    def watch(self) -> str | None:
        """Why a wait of this thread has to end, or None."""
        if self.failure is None and threading.get_ident() == self._training_thread:
            self._watched = time.monotonic()
            return self._watch()
        return self.failure

    def fail(self, reason: str) -> None:
        """Notes the failure, and has all groups closed. Any thread may call this."""
        if self.failure is None and not self.ended:
            self.failure = reason
        # Gloo's threads come here too, and must not be the last to hold their own backend.
        if threading.get_ident() == self._training_thread:
            self._close_all()
        self._wake.set()

    def abandon(self, reason: str) -> NoReturn:
        """As `fail`, and leaves the function."""
        self.fail(reason)
        raise Reenter(self.failure or reason) from None

    def reap(self) -> str | None:
        """Forgets what has ended with nobody waiting for it. Returns a reason if something is overdue."""
        return next(filter(None, [work.reap() for work in list(self.pending)]), None)

    def close(self, channel: Channel, *, abort: bool = False) -> None:
        """Closes one channel, and gives up what is pending in it."""
        with self._lock:
            if channel in self._channels:
                self._channels.remove(channel)
            works = [work for work in {*list(self.pending), *self._posted} if work.channel is channel]
            transfers = [transfer for work in works if (transfer := work.transfer) is not None]
            self._dying += channel.close(transfers, abort=abort)
        for work in works:
            work.give_up()

    def end(self) -> None:
        """Closes all channels."""
        self.ended = True
        self._close_all()
        self._wake.set()
        with self._lock:
            dying, self._dying = self._dying, []
            late = {*list(self.pending), *self._posted}  # started while another thread closed their channel
        for work in late:
            work.give_up()
        # The next entry restores tensors that they may write to. One that takes longer is blocked, and writes no more.
        deadline = time.monotonic() + LAST_WRITES
        for transfer in dying:
            poll(transfer, deadline - time.monotonic())
        self.unconfirmed.clear()
        # Old models refer to this object, and these to the whole entry.
        self._watch, self._lookout, self._on_collective = lambda: None, None, None

    def _close_all(self) -> None:
        channels = list(self._channels)
        for channel in channels:
            channel.begin_abort()
        for channel in channels:
            self.close(channel, abort=self.failure is not None)

    def _look(self) -> None:
        while not self._wake.wait(LOOK_EVERY):
            try:
                reason = self.reap() or self._ask()
            except Exception as error:  # noqa: BLE001  (without this thread, a wait inside torch would never end)
                reason = f"the groups cannot be watched: {error}"
            if reason is not None:
                self.fail(reason)
        self._close_all()

    def _ask(self) -> str | None:
        """The training thread may wait inside torch: for a future, or for the device."""
        long_ago, lookout = time.monotonic() - LOOK_EVERY, self._lookout
        old = [work for work in list(self.pending) if work.began < long_ago]
        if lookout is None or not old or self._watched > long_ago:
            return None
        reason = lookout()
        return reason if any(work in self.pending for work in old) else None

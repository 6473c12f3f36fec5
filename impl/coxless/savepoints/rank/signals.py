"""Signals to a rank: SIGTERM waits for a savepoint, and the script's handlers never run within one.

Patches:
    - The handler of SIGTERM: a savepoint comes first, so the script's handler runs one step later. A fork has the
      default action again.
    - The script's handlers of other signals, and that of Ctrl-C, wait while a savepoint is written. `signal.getsignal`
      returns a wrapper that equals the script's handler.
    - `torch.utils.data._utils.signal_handling._set_worker_signal_handlers`: a loader's forked workers ignore SIGTERM
      until the last savepoint is taken, since a scheduler sends it to all processes.
    - `torch.utils.data._utils.signal_handling._set_worker_pids`: `terminate()` of such a worker sends `SIGRTMIN+9`,
      which ends it at once, without a handler that `worker_init_fn` has set.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType
from typing import Any

from coxless._internal.patching import pickled_as
from coxless._internal.pytorch.loaders import (
    copy_worker_sigterm_handler,
    terminating_workers_by,
    wrapping_worker_signals,
)
from coxless._internal.stacks import STACK_SIGNAL
from coxless.savepoints.messages import RELEASED, SIGNALLED
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.variables import HandlerWrites

_REQUESTS = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2),
    *(signal.SIGALRM, signal.SIGCONT, signal.SIGXCPU, signal.SIGURG),
)
"""The signals with which schedulers, timers and people ask something of a script."""
_MOST_NESTED = 2
_TERMINATE = STACK_SIGNAL + 2
"""What a rank sends to a loader's worker in place of SIGTERM. A handler in Python does not learn the sender."""


class _Handler:
    """Stands before the script's handler, which it keeps as `own`."""

    def __init__(self, handle: Callable[[_Handler, int, FrameType | None], None], own: Any) -> None:
        self._handle, self.own = handle, own

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._handle(self, number, frame)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy or a pickle is the script's handler: an object of the script may hold the result of `getsignal`."""
        return pickled_as(self.own)

    def __eq__(self, other: object) -> bool:
        """A script that took this for a foreign handler might chain its own to it, and so to itself."""
        return other is self or (callable(self.own) and bool(self.own == other))

    def __hash__(self) -> int:
        return hash(self.own)


class _Forks(threading.local):
    """Gives a fork the default action of SIGTERM back. A handler in Python cannot end one that is stuck in native code.

    The signal is blocked meanwhile, since Python drops those that a new fork has caught.
    """

    has_blocked = False
    has_reset = False
    """In a fork: whether its parent had a `_Handler` in place of the default."""

    def before(self) -> None:
        if isinstance(handler := signal.getsignal(signal.SIGTERM), _Handler) and handler.own is signal.SIG_DFL:
            self.has_blocked = signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])

    def in_child(self) -> None:
        self.has_reset = self.has_blocked
        if self.has_reset:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self.unblock()

    def unblock(self) -> None:
        if self.has_blocked:
            self.has_blocked = False
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


_forks = _Forks()
os.register_at_fork(before=_forks.before, after_in_parent=_forks.unblock, after_in_child=_forks.in_child)


class Signals:
    """Wraps the script's signal handlers until `close`. Outside of the main thread it installs none."""

    def __init__(self, row: memoryview, left_alone: list[Any]) -> None:
        """row: the rank's numbers on the launcher's page. left_alone: the tracked objects."""
        self._row, self._pid = row, os.getpid()
        self.writes = extended(HandlerWrites)(left_alone)
        self._held: list[Callable[[], None]] | None = None
        """Within `undone`: the calls of handlers that have to wait."""
        self._nested: list[object] = []
        """The handlers that are being recorded."""
        self._pending: set[int] = set()
        """The signals whose handlers have not begun yet."""
        self.wrap()
        self._installed = ExitStack()
        self._installed.enter_context(wrapping_worker_signals(self._in_worker))
        self._installed.enter_context(terminating_workers_by(_TERMINATE))

    def _in_worker(self, of_torch: Callable[[], None]) -> None:
        is_wrapped = _forks.has_reset or isinstance(signal.getsignal(signal.SIGTERM), _Handler)
        of_torch()
        copy_worker_sigterm_handler(_TERMINATE)
        if is_wrapped:
            signal.signal(signal.SIGTERM, self._end_worker)

    def wrap(self) -> None:
        """Wrap the handlers that the script has installed since the last call."""
        for number in _REQUESTS if threading.current_thread() is threading.main_thread() else ():
            own = signal.getsignal(number)
            is_the_scripts = callable(own) and own is not signal.default_int_handler and not isinstance(own, _Handler)
            if is_the_scripts or (number == signal.SIGTERM and own is signal.SIG_DFL):
                signal.signal(number, _Handler(self._handle, own))

    def close(self) -> None:
        """Give the script its own handlers back."""
        self._installed.close()
        for number in _REQUESTS if threading.current_thread() is threading.main_thread() else ():
            if isinstance(handler := signal.getsignal(number), _Handler):
                signal.signal(number, handler.own)

    def _end_worker(self, number: int, frame: FrameType | None) -> None:
        """A loader's worker has to serve its rank until the last savepoint. Then it ends as torch would end it."""
        if self._row[RELEASED]:
            os._exit(0)

    def _handle(self, handler: _Handler, number: int, frame: FrameType | None) -> None:
        is_installed, is_rank = signal.getsignal(number) is handler, os.getpid() == self._pid
        if number == signal.SIGTERM and is_installed and is_rank and not self._row[RELEASED]:
            self._row[SIGNALLED] = 1  # the launcher takes a savepoint, and then sends it again or restarts all
        elif not callable(handler.own):
            if is_installed:  # else a later handler calls the one that it has replaced
                signal.signal(number, signal.SIG_DFL)
                os.kill(os.getpid(), number)
        elif not is_rank:
            handler.own(number, frame)
        elif self._held is not None:
            self._held.append(partial(self._call, handler.own, number, frame))
        else:
            self._call(handler.own, number, frame)

    def _call(self, own: Callable[..., object], number: int, frame: FrameType | None) -> None:
        """A timer can fire faster than a recording takes, so their nesting is bounded."""
        if number in self._pending:  # signals coalesce until their handler begins, as in the kernel
            return
        if self._nested.count(own) >= _MOST_NESTED:  # within the recordings around it
            own(number, frame)
            return
        try:
            self._nested.append(own)
            self._pending.add(number)
            with self.writes.recording(own):
                self._pending.discard(number)
                own(number, frame)
        finally:
            self._pending.discard(number)
            self._nested.remove(own)

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Within the block, what still has a handler's value has its earlier one. Handlers run after it."""
        with ExitStack() as redo:
            self._held = []
            redo.callback(self._call_held)
            redo.enter_context(self.writes.undone())
            yield

    @contextmanager
    def uninterrupted(self) -> Iterator[None]:
        """Put off KeyboardInterrupt until the end of the block. It would cut a message of the launcher in two."""
        is_main = threading.current_thread() is threading.main_thread()
        if not is_main or signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
            yield
            return
        received: list[int] = []
        signal.signal(signal.SIGINT, lambda number, _: received.append(number))
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            if received:
                raise KeyboardInterrupt

    def _call_held(self) -> None:
        held, self._held = self._held, None
        for call in held or ():
            call()

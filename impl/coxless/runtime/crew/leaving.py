"""Runs the callbacks of `Crew.before_leave`, also if the script exits without calling `Crew.leave`."""

import atexit
import os
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from traceback import print_exc

from coxless.errors import CoxlessError
from coxless.protocol.variables import variable


class LeaveCallbacks:
    """The callbacks to run before a rank leaves its crew, also if the script exits without leaving explicitly."""

    def __init__(self) -> None:
        self.user = threading.current_thread()
        """The thread that advances the crew."""
        self._pid = os.getpid()
        self._on_main_thread = self.user is threading.main_thread()
        self._callbacks: list[Callable[[BaseException | None], None]] = []
        self._leaves_at_exit: AbstractContextManager[object] | None = None

    def add(self, callback: Callable[[BaseException | None], None], crew: AbstractContextManager[object]) -> None:
        """Register a callback to run before the rank leaves `crew`.

        If the crew was joined on the main thread, the rank now also leaves at interpreter exit: always if RANK is set,
        and otherwise if an error of coxless has ended the script.
        """
        self._callbacks.append(callback)
        if self._leaves_at_exit is not None or not self._on_main_thread:
            return
        if variable("RANK", os.environ) is not None:
            self._leaves_at_exit = crew
            _call_at_exit(self._at_exit)
        elif len(self._callbacks) == 1:  # weakly, or a notebook would keep every model
            _call_at_exit(partial(_leave_after_our_error, weakref.ref(self), weakref.ref(crew)))

    def call(self, error: BaseException | None, crew: AbstractContextManager[object]) -> None:
        """Run each registered callback once, newest first, with the `error` that makes the rank leave (None: no error).

        If a callback raises, the remaining ones get its exception instead. Then the rank leaves `crew`, and that
        exception propagates.
        """
        if os.getpid() != self._pid:
            return
        if isinstance(error, SystemExit) and error.code in (0, None):
            error = None
        try:
            while self._callbacks:
                self._callbacks.pop()(error)
        except BaseException as raised:
            crew.__exit__(type(raised), raised, raised.__traceback__)
            raise
        finally:
            self._leaves_at_exit = None

    def _at_exit(self, *, early: bool) -> None:
        crew = self._leaves_at_exit
        if crew is None or os.getpid() != self._pid:
            return
        if self.user is not threading.main_thread() and self.user.is_alive():  # it trains on after the main thread
            return
        error = getattr(sys, "last_value", None)
        try:
            crew.__exit__(None if error is None else type(error), error, None)
        except BaseException:  # noqa: BLE001  (it is printed)
            # Python ignores an error here, and would end with code 0.
            try:
                print_exc()
                if early:
                    atexit._run_exitfuncs()
                sys.stderr.flush()
                sys.stdout.flush()
            finally:
                os._exit(1)


def _call_at_exit(function: Callable[..., None]) -> None:
    try:
        # Runs before the other threads are joined. `atexit` is too late to start one.
        threading._register_atexit(function, early=True)  # type: ignore[attr-defined]
    except AttributeError, RuntimeError:
        atexit.register(function, early=False)


def _leave_after_our_error(
    callbacks: weakref.ref[LeaveCallbacks], crew: weakref.ref[AbstractContextManager[object]], *, early: bool
) -> None:
    own = callbacks()
    if own is not None and own._callbacks and isinstance(getattr(sys, "last_value", None), CoxlessError):
        own._leaves_at_exit = crew()
        own._at_exit(early=early)

"""Tells the launcher how the script ends, so that it can name the first cause of a failure.

Patches:
    - `sys.excepthook`, and a function for `atexit`: the launcher learns the first cause of a failure, and only that
      rank's traceback is printed.
"""

import atexit
import io
import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr
from types import TracebackType

import torch.distributed as dist

from coxless._internal.introspection import frames
from coxless._internal.pytorch.error_texts import is_of_gloo, is_own_error
from coxless.errors import CoxlessError
from coxless.savepoints._internal.introspection.libraries import place_in_script
from coxless.savepoints.calls import Failed, Finished
from coxless.savepoints.exit_codes import report_exit_code
from coxless.savepoints.faults import Raised
from coxless.savepoints.messages import RELEASED
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.callers import Callers

_LONGEST_CHAIN = 20
_LONGEST_MESSAGE = 300


class Process:
    """A rank's handlers for uncaught errors and for its exit. In a fork they do nothing."""

    def __init__(self, client: Client, check: Callable[[], None], save: Callable[[], None]) -> None:
        """check, save: are called at the script's end, `save` only without an error. A CoxlessError fails the start."""
        self._client, self._pid, self._check, self._save = client, os.getpid(), check, save
        self._has_raised, self._callers = False, extended(Callers)()
        self._outermost = [*frames.stack()][-1] if threading.current_thread() is threading.main_thread() else None
        self._print, sys.excepthook = sys.excepthook, self._uncaught
        atexit.register(self._exit)
        report_exit_code(client.exchange)

    def _uncaught(self, kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        """All ranks fail when one does. The launcher prints the traceback that matters."""
        if os.getpid() != self._pid:
            self._print(kind, error, trace)
            return
        with redirect_stderr(io.StringIO()) as printed:
            self._print(kind, error, trace)
        text = printed.getvalue() or "".join(traceback.format_exception(error))
        if not self._tell(error, text):
            sys.stderr.write(text)

    def _tell(self, error: BaseException, text: str) -> bool:
        """Returns whether the launcher has heard it."""
        self._has_raised = True
        try:
            self._client.call(Failed(described(error, text)))
        except CoxlessError:
            return False
        return True

    def _exit(self) -> None:
        if os.getpid() != self._pid:
            return
        try:
            try:
                self._check()
                if not self._has_raised:  # Python tells no handler of `atexit` the code of a `sys.exit`
                    self._save()
            finally:
                self._client.row[RELEASED] = 1  # multiprocessing is about to end the loaders' workers
            if not self._has_raised and self._outermost and self._callers.has_returned(self._outermost):
                self._client.call(Finished())
        except CoxlessError as error:
            if not self._has_raised:
                self._tell(error.with_traceback(None), "".join(traceback.format_exception_only(error)))


def described(error: BaseException, text: str) -> Raised:
    """An error, as the launcher hears of it. text: its traceback."""
    place = place_in_script(error.__traceback__) or "its end"
    message = "".join(traceback.format_exception_only(error)).strip().partition(": ")[2].partition("\n")[0]
    in_collective = any(is_of_a_collective(each) and not is_own_error(str(each)) for each in _chain(error))
    return Raised(type(error).__name__, message[:_LONGEST_MESSAGE], place, text, in_collective)


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(_LONGEST_CHAIN):
        if error is not None:
            yield error
            error = error.__cause__ or error.__context__


def is_of_a_collective(error: BaseException) -> bool:
    """Whether another rank may be its cause."""
    return isinstance(error, dist.DistError) or (type(error) is RuntimeError and is_of_gloo(str(error)))

"""Carries the exit code of a tracked process past a wrapper, such as `python train.py | tee log`, to the launcher.

Only a parent can wait for a process. So the process writes its code to a pipe when it exits, and a pipe that is closed
without one means that a signal has killed it.

From `track` on, that code counts, whatever the wrapper would return. A process that calls `os.exec*` behind a wrapper
counts as killed. A restart runs the whole wrapper again. A stop sends SIGTERM to the wrapper, and if that ends it, to
the rest of its process group.

Patches:
    - `os._exit`, and a function for glibc's `on_exit`, only behind a wrapper such as a shell: the launcher learns the
      exit code.
"""

import ctypes
import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from typing import NoReturn

from coxless.savepoints.calls import GetExitPipe
from coxless.savepoints.faults import KILLED_BEHIND_A_WRAPPER
from coxless.savepoints.images import File


class ExitCode:
    """The launcher's end of the pipe to which a process writes its exit code. It owns the descriptor."""

    def __init__(self, descriptor: int) -> None:
        os.set_blocking(descriptor, False)
        self._pipe = File(descriptor)
        self._code: int | None = None

    def poll(self, *, wrapper_has_ended: bool) -> int | None:
        """Return the exit code, or None while the process runs. It counts as killed once its wrapper has ended."""
        if self._code is None:
            try:
                self._code = next(iter(os.read(self._pipe.descriptor, 1)), KILLED_BEHIND_A_WRAPPER)
            except BlockingIOError:
                return KILLED_BEHIND_A_WRAPPER if wrapper_has_ended else None
        return self._code


def report_exit_code(exchange: Callable[[GetExitPipe], tuple[object, list[int]]]) -> None:
    """Arrange for this process to send its exit code to the launcher at exit, if a wrapper would hide the code.

    exchange: `Client.exchange`. Without glibc, which torch's wheels need too, this function does nothing.
    """
    for pipe in exchange(GetExitPipe())[1] if hasattr(ctypes.CDLL(None), "on_exit") else ():
        os.dup2(pipe, _install(), inheritable=False)
        os.close(pipe)


@cache
def _install() -> int:
    """Hook the normal exit and `os._exit`, and return the descriptor to which both write the exit code."""
    libc, exit_at_once = ctypes.CDLL(None), os._exit
    nowhere = os.open(os.devnull, os.O_WRONLY)
    own = os.dup(nowhere)
    # Python's `atexit` does not learn the code. glibc calls `fputc(code, stream)`.
    libc.fdopen.restype = ctypes.c_void_p
    libc.on_exit(libc.fputc, stream := ctypes.c_void_p(libc.fdopen(own, b"w")))
    libc.setbuf(stream, None)  # unbuffered, since a destructor may abort the process afterwards

    @wraps(exit_at_once)
    def _exit(status: int) -> NoReturn:
        with suppress(OSError):
            os.write(own, bytes([status & 0xFF]))
        exit_at_once(status)

    os._exit, _exit.__module__ = _exit, "os"
    os.register_at_fork(after_in_child=lambda: os.dup2(nowhere, own, inheritable=False))
    return own

"""Asks the kernel whether a process waits for its standard input."""

import fcntl
import os
import sys
import termios
from contextlib import suppress
from functools import cache
from pathlib import Path

from coxless.launcher.terminal.streams import LOCAL_MODES


def is_awaited(terminal_path: str) -> bool:
    """Whether something is blocked in a read of this pseudo-terminal, or has set it up for a line editor."""
    with suppress(OSError, termios.error):
        slave = os.open(terminal_path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
        try:
            os.read(slave, 0)
            return not termios.tcgetattr(slave)[LOCAL_MODES] & termios.ICANON
        except BlockingIOError:  # Linux admits one reader at a time, even for no bytes
            return True
        finally:
            os.close(slave)
    return False


def reads_stdin(pid: int, thread: int) -> bool:
    """Whether a thread is blocked in a read of its standard input, under any descriptor. False if that is unknown."""
    with suppress(OSError, ValueError):
        call, descriptor, *_ = Path(f"/proc/{pid}/task/{thread}/syscall").read_bytes().split()
        return call == _read_call() and os.path.samefile(f"/proc/{pid}/fd/{int(descriptor, 16)}", f"/proc/{pid}/fd/0")
    return False


def reads_in_background(pid: int) -> bool:
    """Whether another thread than the main one waits for the standard input."""
    with suppress(OSError):
        return any(reads_stdin(pid, each) for each in map(int, os.listdir(f"/proc/{pid}/task")) if each != pid)
    return False


def unread_bytes(descriptor: int) -> int:
    """How much of a pipe or a file can be read now."""
    with suppress(OSError):
        return int.from_bytes(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)), sys.byteorder)
    return 0


@cache
def _read_call() -> bytes:
    """The number of `read` on this architecture: the call that a thread is in while it reads that file."""
    return Path("/proc/thread-self/syscall").read_bytes().split()[0]

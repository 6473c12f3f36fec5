"""Sees that a process is ending before `waitpid` does.

The kernel first frees the memory of a process, and then closes its sockets and tells its parent. The more memory it
had, the later the others would learn of its death.
"""

import os
from pathlib import Path

PROC = Path("/proc")
_PF_EXITING = 0x4
"""In the flags of a thread: it is in the kernel's `do_exit`, and never returns to user code."""
_FLAGS = 6
"""The place of that field in `stat`, after the name."""


def is_exiting(pid: int) -> bool:
    """Whether no thread of this child, which is not reaped yet, can run user code any more. False if unknown."""
    if not _thread_is_exiting(pid, str(pid)):
        return False
    # The first thread may end by itself. Another one may start a further one before it ends, so there are two looks.
    try:
        threads = set(os.listdir(f"{PROC}/{pid}/task"))
        if not all(_thread_is_exiting(pid, thread, gone=True) for thread in threads):
            return False
        left = set(os.listdir(f"{PROC}/{pid}/task"))
        # A /proc of another pid namespace has another process under this number.
        ours = os.readlink(f"{PROC}/self") == str(os.getpid())
    except OSError:
        return False
    return ours and left <= threads and _thread_is_exiting(pid, str(pid))  # `execve` gives a thread the first one's id


def _thread_is_exiting(pid: int, thread: str, *, gone: bool = False) -> bool:
    try:
        with open(f"{PROC}/{pid}/task/{thread}/stat", "rb", buffering=0) as file:
            return bool(int(file.read(1024).rpartition(b")")[2].split(None, _FLAGS + 1)[_FLAGS]) & _PF_EXITING)
    except FileNotFoundError, ProcessLookupError:
        return gone
    except OSError, IndexError, ValueError:
        return False

"""The socket and the shared page between a rank and its launcher.

The socket is in Linux's abstract namespace, so it has no file. Both sides refuse a peer of another user. A message is
one of `calls` as JSON, and may carry file descriptors. The page spares the steps between two savepoints any system
call.
"""

import ctypes
import json
import mmap
import os
import socket
import struct
import time
from collections.abc import Sequence
from enum import StrEnum, auto
from operator import itemgetter
from typing import Any

from coxless.launcher.torch_environment import SAVEPOINTS
from coxless.savepoints.machine import NEVER as NEVER

ADDRESS = SAVEPOINTS
"""The variable with the socket's name and the number of the start, with a slash between."""
PRIVATE = -1
"""In place of a tensor's owner: no other rank has the same numbers, so it needs no checksum."""
SEGMENT = 1 << 32
"""A tick counts the tracked loops that have ended in these units, and the boundaries since then in ones. So ranks with
uneven inputs have equal ticks again in the next loop."""

TICK, BOUNDARY, STEP, IN_LOOP, READY, SIGNALLED, DUE, RELEASED = range(8)
"""A rank's numbers on the page. It writes its tick, that of its last boundary, its step, whether it is in a tracked
loop, whether its slots are prepared, and whether it got SIGTERM. The launcher writes the tick from which the rank has
to ask for a savepoint, and whether SIGTERM may end it. So does a rank whose script has ended."""
IN_TRAINING = 8
"""Whether the rank has called `track` or a Trainer in this start."""
PAST_SET_UP = 9
"""Whether it has come to its first tracked loop."""
SAMPLES, WAITED, INSPECTED = range(10, 13)
"""Its `health.sampler` counts the samples, or writes -1 at its end, and the microseconds of waiting for other ranks.
The launcher writes whether it wants snapshots."""
RUNS_AHEAD = 13
"""Whether those waits include the work of the rank's own GPU, so that they tell nothing about its speed."""
STATUS = itemgetter(TICK, BOUNDARY, STEP, IN_LOOP, READY, SIGNALLED, IN_TRAINING, PAST_SET_UP)
"""Reads a row in the order of `lifecycle.events.RankStatus`."""
_ROW = 128
_CLOSE_ON_EXEC = 1

Message = dict[str, Any]
_LENGTH = struct.Struct("<Q")
_CREDENTIALS = struct.Struct("iII")


class Result(StrEnum):
    """How the first step of a resume compares with the first run. A later one weighs more."""

    UNCHECKED = auto()
    EXACT = auto()
    CLOSE = auto()
    AMENDED = auto()
    DIFFERS = auto()


NO_UPDATE = "no update is compared, since the first run has left none"
"""It ends the reason of a result that rests on the restored state and the batches alone."""


def new_name() -> str:
    """For a job: it sorts by time, and is unique."""
    return f"{time.strftime('%Y-%m-%d_%H-%M-%S')}_{os.urandom(4).hex()}"


def memory_file(name: str) -> int:
    """The descriptor of a new file in memory. /dev/shm does not limit it, and it vanishes with its last user."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    # A Python that was built for an old C library, as conda's.
    if (descriptor := ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _CLOSE_ON_EXEC)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return int(descriptor)


def new_page(ranks: int) -> int:
    """The descriptor of a page for one start."""
    descriptor = memory_file("coxless-page")
    os.ftruncate(descriptor, ranks * _ROW)
    return descriptor


def rows_of(descriptor: int) -> list[memoryview]:
    """Each rank's numbers. The descriptor can be closed afterwards."""
    page = memoryview(mmap.mmap(descriptor, 0))
    return [page[start : start + _ROW].cast("q") for start in range(0, len(page), _ROW)]


def is_own_user(connection: socket.socket) -> bool:
    """Whether the process at the other end belongs to this user."""
    return _credentials(connection)[1] == os.geteuid()


def pid_of(connection: socket.socket) -> int:
    """The process at the other end, as it is numbered here: a rank may run in a PID namespace."""
    return _credentials(connection)[0]


def _credentials(connection: socket.socket) -> tuple[int, ...]:
    return _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))


def send(connection: socket.socket, message: Message, descriptors: Sequence[int] = ()) -> None:
    """Raises OSError."""
    text = json.dumps([message, len(descriptors)]).encode()
    connection.sendall(_LENGTH.pack(len(text)) + text, socket.MSG_NOSIGNAL)
    for descriptor in descriptors:
        socket.send_fds(connection, [b"!"], [descriptor])


def receive(connection: socket.socket) -> tuple[Message, list[int]]:
    """The next message, and its descriptors, which the caller has to close. Raises OSError."""
    message, count = json.loads(_read(connection, *_LENGTH.unpack(_read(connection, _LENGTH.size))))
    descriptors = [each for _ in range(count) for each in socket.recv_fds(connection, 1, 1)[1]]
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    if len(descriptors) < count:
        raise ConnectionResetError("a descriptor has not arrived: the limit of open files (ulimit -n) may be too low")
    return message, descriptors


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (more := connection.recv(size - len(data))):
            raise ConnectionResetError("the connection is closed")
        data += more
    return data

"""Flushes a large file range by range, so that a disk which hangs is noticed early."""

import ctypes
import errno
import io
import os
from contextlib import suppress
from typing import IO

from coxless.storage import activity

RANGE = 256 << 20
"""Bytes."""
_WRITE, _WRITE_AND_WAIT = 2, 7
_UNSUPPORTED = {errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL, errno.ESPIPE, errno.EPERM}


def flush(descriptor: int, size: int) -> None:
    """As `os.fsync`, with reports to `activity`."""
    for offset in range(0, size - RANGE, RANGE):
        activity.moved(RANGE)
        _write_back(descriptor, offset, RANGE)
    activity.moved(size)  # a mounted bucket uploads the whole file only now, or when it is closed
    os.fsync(descriptor)


def begin_flush(file: IO[bytes]) -> None:
    """Let the disk take what a file has so far, while more is written. It does not wait, and skips an upload."""
    with suppress(io.UnsupportedOperation):
        _write_back(file.fileno(), 0, 0, _WRITE)


def _write_back(descriptor: int, offset: int, length: int, flags: int = _WRITE_AND_WAIT) -> None:
    call = ctypes.CDLL(None, use_errno=True).sync_file_range
    failed = call(descriptor, ctypes.c_int64(offset), ctypes.c_int64(length), flags)
    if failed and (code := ctypes.get_errno()) not in _UNSUPPORTED:
        raise OSError(code, os.strerror(code))  # Linux reports a failed write once, so `fsync` would succeed

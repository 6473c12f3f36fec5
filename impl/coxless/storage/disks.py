"""What a write to a mounted file system needs beyond `fsync`: durable names, a confirmed size, and the mount's type."""

import errno
import os
import re
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coxless.storage import activity

CACHED = 5.0
"""Seconds for which a network file system may answer from a stale cache."""
_POLL = 0.2
_NOT_WRITTEN = {errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN}
"""The errnos of a folder's `fsync` that mean a failed write. Others mean that it is not supported."""


class Mount(NamedTuple):
    """A line of the mount table."""

    point: str = ""
    kind: str = ""
    """Such as ext4."""
    source: str = ""
    root: str = "/"
    """The folder of the source that is mounted, as by a bind mount."""


def mount_of(folder: Path) -> Mount:
    """Return the mount that contains an absolute path. It does not touch the path, since a mount may hang."""
    try:
        return mount_in(os.fsdecode(Path("/proc/self/mountinfo").read_bytes()), folder)
    except OSError:
        return Mount()


def mount_in(table: str, folder: Path) -> Mount:
    """Return the mount that contains an absolute path, given a `table` in the format of proc_pid_mountinfo(5)."""
    mounts, parents = {}, {}
    for line in filter(None, table.split("\n")):
        fields = [re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), each) for each in line.split(" ")]
        (number, parent, _, root, point, *_), (kind, source, *_) = fields, fields[fields.index("-", 6) + 1 :]
        mounts[number], parents[number] = Mount(point, kind, source, root), parent
    # The table is sorted by age, and has hidden mounts too. So only the parents tell the way.
    children: dict[str, list[str]] = {}
    for number, parent in parents.items():
        is_top = parent == number or parent not in mounts
        # A mount on top of / is never entered: the root of this process stays below it.
        if folder.is_relative_to(mounts[number].point) and (is_top or mounts[number].point != "/"):
            children.setdefault("" if is_top else parent, []).append(number)
    reached = ""
    while reached in children:  # the child that comes first on the path hides the others
        reached = min(reversed(children[reached]), key=lambda number: len(mounts[number].point))
    return mounts.get(reached, Mount())


def poll[T](read: Callable[[], T]) -> T:
    """Repeat a read until its result is true, or a stale cache would have expired. Returns the last result."""
    deadline = time.monotonic() + CACHED
    while not (result := read()) and time.monotonic() < deadline:
        time.sleep(_POLL)
    return result


def size_of(path: Path) -> int | None:
    """The bytes in a regular file; None if there is none. Raises OSError."""
    try:
        found = path.stat()
    except FileNotFoundError, NotADirectoryError:
        return None
    return found.st_size if stat.S_ISREG(found.st_mode) else None


def confirm_size(path: Path, size: int) -> None:
    """Raise OSError unless a closed file has `size` bytes. A FUSE mount may drop the error of its upload."""
    if not poll(lambda: path.stat().st_size == size):
        raise OSError(errno.EIO, f"the storage has {path.stat().st_size} of the {size} bytes written", str(path))


def make_folder(path: Path) -> None:
    """Create a folder with its parents, so that they survive a power loss."""
    missing = [each for each in (path, *path.parents) if not each.exists()]
    path.mkdir(parents=True, exist_ok=True)
    for each in missing:
        with suppress(PermissionError):  # a parent may be writable and not readable
            sync_folder(each.parent)


def sync_folder(path: Path) -> None:
    """Flush the names in a folder to the disk, where the file system can do that. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno in _NOT_WRITTEN:
            raise
    finally:
        os.close(descriptor)
    activity.moved()

"""Makes the slots: in memory while that has room, else as files. Neither has a name, so both end with the launcher."""

import logging
import os
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coxless.launcher.host_memory import room
from coxless.protocol.text import printable
from coxless.savepoints.images import Bases, File
from coxless.savepoints.messages import memory_file
from coxless.savepoints.slots import Base
from coxless.storage.disks import mount_of

logger = logging.getLogger(__name__)

_NEW_BASE = -1
"""In place of a slot's number: the base that a rank is filling."""
_CHUNK = 64 << 20
"""Bytes that are moved to a file between two flushes, so that its dirty pages stay few."""
_IN_MEMORY = ("tmpfs", "ramfs")


class Slot(NamedTuple):
    """One slot of one rank."""

    descriptor: int
    in_memory: bool = False


class Memory:
    """The slots of the ranks, and after them their mirrors. Nobody may use a slot while it is changed."""

    def __init__(self, folders: Sequence[Path]) -> None:
        """folders: where files may go, in the order of preference."""
        self._folders = folders
        self._slots: dict[tuple[int, int], Slot] = {}
        self.in_files = False
        self.is_short = False
        """Whether the ranks need all memory, whatever is free at a boundary."""
        self.bases = Bases()
        self._latest_bases: dict[int, File | None] = {}
        """By rank. They are kept for a savepoint that has no image yet, and for the next after one has failed."""

    def get(self, rank: int, number: int) -> Slot | None:
        """A slot, if it exists."""
        return self._slots.get((rank, number))

    def put(self, rank: int, number: int, slot: Slot | None) -> None:
        """Replace a slot, or drop it."""
        if (old := self._slots.pop((rank, number), None)) is not None:
            with suppress(OSError):  # NFS reports a failed write here, and closes the file all the same
                os.close(old.descriptor)
        if slot is not None:
            self._slots[rank, number] = slot

    def reserve(self, rank: int, number: int, size: int) -> Slot:
        """Give a slot room for so many bytes. Its content may be lost. Raises OSError if there is no room anywhere."""
        old = self.get(rank, number)
        held = os.fstat(old.descriptor).st_size if old else 0
        if old and size <= held <= _padded(size):
            return old
        size = _padded(size)
        free = self.free()
        if old and old.in_memory and size - held <= max(free, 0):
            os.ftruncate(old.descriptor, size)
            return old
        self.put(rank, number, None)
        if size <= free:
            self.put(rank, number, slot := Slot(memory_file(f"coxless-slot-{rank}-{number}"), in_memory=True))
            os.ftruncate(slot.descriptor, size)
        else:
            self.put(rank, number, slot := self._file(size, free))
        return slot

    def reserve_base(self, rank: int, base: Base | None) -> Slot | None:
        """Keep this base for a rank. Returns a new file to fill if it is not here yet. Raises OSError."""
        self.put(rank, _NEW_BASE, None)  # a process that has not ended yet may still write to it
        file = self._latest_bases[rank] = self.bases.get(base) if base else None
        return self.reserve(rank, _NEW_BASE, base.size) if base and file is None else None

    def seal_base(self, rank: int, base: Base) -> None:
        """The rank has filled its new base."""
        self._latest_bases[rank] = self.bases.add(base, File(self._slots.pop((rank, _NEW_BASE)).descriptor))

    def free(self) -> int:
        """The bytes of memory that further slots may take."""
        return 0 if self.is_short else room() - sum(map(_untouched, self._slots.values()))

    def move_to_disk(self, files: Iterable[File]) -> Iterator[None]:
        """Give each file in memory a copy on a disk, under the same descriptor. Yields after each chunk.

        Others may read the files meanwhile, but nobody may write them. Raises OSError.
        """
        by_inode = defaultdict[int, list[File]](list)
        for file in set(files):
            if os.readlink(f"/proc/self/fd/{file.descriptor}").startswith("/memfd:"):
                by_inode[os.fstat(file.descriptor).st_ino].append(file)
        for same in by_inode.values():
            size, offset = os.fstat(same[0].descriptor).st_size, 0
            copy = File(self._file(size, 0).descriptor)
            while offset < size:
                offset += os.sendfile(copy.descriptor, same[0].descriptor, offset, _CHUNK)
                os.fdatasync(copy.descriptor)
                yield
            for file in same:
                os.dup2(copy.descriptor, file.descriptor, inheritable=False)

    def detached(self, size: int) -> int:
        """The descriptor of a new file with room for so many bytes, which the caller closes. Raises OSError."""
        self.reserve(-1, 0, size)
        return self._slots.pop((-1, 0)).descriptor

    def _file(self, size: int, free: int) -> Slot:
        reason = "no folder on a disk was found"
        for folder in self._folders:
            try:
                if mount_of(folder.resolve()).kind in _IN_MEMORY:
                    continue
                with tempfile.TemporaryFile(dir=folder, prefix="coxless-slot-") as file:
                    os.posix_fallocate(file.fileno(), 0, size)  # else a full disk would be a SIGBUS in the rank
                    slot = Slot(os.dup(file.fileno()))
            except OSError as error:
                reason = f"{printable(str(folder))}: {error.strerror}"
                continue
            if not self.in_files:
                self.in_files = True
                logger.warning(
                    "the savepoints do not fit into memory (a slot of %d MiB, and %d MiB are free), so they use files "
                    "in %s, which is slower. TMPDIR names another folder",
                    *(size >> 20, max(free, 0) >> 20, printable(str(folder))),
                )
            return slot
        raise OSError(f"{size >> 20} MiB fit neither into memory nor into a file ({reason}). Name a disk in TMPDIR")

    def close(self) -> None:
        """Free all slots, and the bases that no image has."""
        self._latest_bases.clear()
        for rank, number in list(self._slots):
            self.put(rank, number, None)


def _padded(size: int) -> int:
    """Loop variables and the index grow a little with each savepoint."""
    return size + size // 64 + (256 << 10)


def _untouched(slot: Slot) -> int:
    """The bytes of memory that a slot is promised and does not have yet."""
    if not slot.in_memory:  # its disk may fail or hang
        return 0
    facts = os.fstat(slot.descriptor)
    return max(facts.st_size - facts.st_blocks * 512, 0)


def is_other_disk(folder: Path, other: Path | None) -> bool:
    """Whether a folder is on a disk, and on another mount than the other. It touches neither: a mount may hang."""
    mount = mount_of(folder.absolute())
    return mount.kind not in _IN_MEMORY and (other is None or mount != mount_of(other.absolute()))

"""Copies tensors from a GPU into page-locked memory that is kept between checkpoints.

A copy on the training's stream precedes every later write, and delays the step. A copy on a side stream overlaps the
loop body, which may write to the tensor meanwhile, even through `.data`, and even put the old values back. So the
training's stream first computes a checksum of each such tensor, and the host's bytes count only if they have the same.
"""

import logging
import mmap
import threading
import weakref
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from coxless._internal.page_lock import PIECE, PageLock, module_of
from coxless.training.state.flat_groups import LANES, lane_sums

logger = logging.getLogger(__name__)

LARGE = 1 << 20
"""Bytes. A smaller tensor is copied faster than its checksum is launched."""
_ALIGNMENT = 64
_WORD = 8


def size_for(tensors: Sequence[Tensor]) -> int:
    """The bytes of a `Staging` for these tensors, with their checksums."""
    return sum(_padded(each.nbytes) + _padded(LANES * _WORD) * (each.nbytes >= LARGE) for each in tensors)


def _padded(size: int) -> int:
    return size + -size % _ALIGNMENT


class Staging:
    """Page-locked memory of an exact size: torch's allocator would round it up to a power of two."""

    def __init__(self, size: int, device: torch.device) -> None:
        """Map the memory. `lock` or `lock_in_background` makes it ready for copies from `device`."""
        self.size, self._device = size, device
        self._memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
        self._memory.madvise(mmap.MADV_DONTFORK)  # or each fork of a data loader's worker would copy the locked pages
        with suppress(OSError):  # a kernel without huge pages
            self._memory.madvise(mmap.MADV_HUGEPAGE)
        self._lock = PageLock(torch.frombuffer(self._memory, dtype=torch.uint8), device)
        weakref.finalize(self, _release, self._lock).atexit = False
        self._locking: threading.Thread | None = None
        self._is_begun = False

    def lock_in_background(self) -> None:
        """Begin to fault the pages in and lock them, which takes many times as long as a copy."""
        # No daemon, which the process's end could catch inside the driver. It stops when the main thread does.
        locking = threading.Thread(target=self._prepare, args=(threading.main_thread(),), name="coxless-page-lock")
        locking.start()
        self._locking, self._is_begun = locking, True

    def lock(self) -> None:
        """Wait until the memory is locked, as far as it can be."""
        if not self._is_begun or (self._locking is not None and self._locking.is_alive()):
            module_of(self._device).current_stream(self._device).synchronize()  # a dead context raises at once
        if self._locking is not None:
            self._locking.join()
        elif not self._is_begun:
            self._is_begun = True
            self._prepare(None)

    def _prepare(self, until: threading.Thread | None) -> None:
        def stops() -> bool:
            return until is not None and not until.is_alive()

        pages = np.frombuffer(self._memory, dtype=np.uint8)
        for start in range(0, self.size, PIECE):  # here, since the driver would block the training's calls meanwhile
            if not stops():
                pages[start : start + PIECE : mmap.PAGESIZE] = 0
        with suppress(RuntimeError):  # of a dead context, which the training notices by itself
            if failure := self._lock.acquire(stops):
                told = "%s, so checkpoints pause the training for longer. Check 'ulimit -l' and the free memory"
                logger.warning(told, failure)

    def copy(self, sources: Sequence[Tensor], may_overlap: Sequence[bool]) -> tuple[list[Tensor], Overlap | None]:
        """Copy tensors of this device to the host, and return the copies. `size_for` must allow them.

        Each for which `may_overlap` is true may be copied on a side stream. If any is, the result has an `Overlap`, and
        no copy is complete before its `wait`. Otherwise all are complete.
        """
        self.lock()
        rooms, offset = [], 0
        for each in sources:
            rooms.append(self._room(offset, each))
            offset += _padded(each.nbytes)
        module, later = module_of(self._device), []
        current = module.current_stream(self._device)
        try:
            for room, source, allowed in zip(rooms, sources, may_overlap, strict=True):
                if allowed and self._lock.is_complete and _has_checksum(source):
                    later.append((room, source))
                else:
                    self._lock.copy(room, source)
            if later:
                return rooms, self._overlap(later, offset)
        except BaseException:
            with suppress(RuntimeError):
                module.synchronize(self._device)  # no copy may outlive this memory
            raise
        current.synchronize()
        return rooms, None

    def _overlap(self, pairs: list[tuple[Tensor, Tensor]], offset: int) -> Overlap:
        """Begin to copy each source into its room on a side stream, and then their checksums to `offset`."""
        module = module_of(self._device)
        current, side = module.current_stream(self._device), module.Stream(self._device)
        side.wait_stream(current)
        with module.stream(side):
            for room, source in pairs:
                self._lock.copy(room, source)
        sums = torch.stack([_checksum(source) for _, source in pairs])
        side.wait_stream(current)
        with module.stream(side):
            self._lock.copy(expected := self._room(offset, sums), sums)
        rooms, sources = zip(*pairs, strict=True)
        return Overlap(side.record_event(), [*sources, sums], rooms, expected)

    def _room(self, offset: int, like: Tensor) -> Tensor:
        """A tensor with a storage of its own, since `torch.save` writes whole storages."""
        return torch.frombuffer(self._memory, dtype=like.dtype, count=like.numel(), offset=offset).view(like.shape)


def _release(lock: PageLock) -> None:
    with suppress(RuntimeError):  # of a dead context
        lock.release()


class Overlap:
    """Copies that run beside a loop body."""

    def __init__(self, end: Any, sources: list[Tensor], rooms: Sequence[Tensor], expected: Tensor) -> None:
        """`end` is an event after the copies. `sources` are held until then, so that their memory is not reused."""
        self._end, self._sources, self._rooms, self._expected = end, sources, rooms, expected
        self._checking = threading.Lock()
        self.is_exact: bool | None = None
        """The result of `check`, once it is known."""

    def wait(self) -> None:
        """Wait for the copies, unless that is done. Raises the error of the device, if they have met one."""
        if self._sources:
            self._end.synchronize()
            self._sources, self._end = [], None

    def check(self) -> bool:
        """Whether the copies have the values from before the loop body. Call it after `wait`, from any thread."""
        with self._checking:
            if self.is_exact is None:
                pairs = zip(self._rooms, self._expected, strict=True)
                self.is_exact = all(torch.equal(_checksum(room), expected) for room, expected in pairs)
            return self.is_exact


def _has_checksum(tensor: Tensor) -> bool:
    """Whether it is large, and its memory can be read as words without a copy."""
    is_dense = tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())
    start = tensor.storage_offset() * tensor.itemsize
    return bool(tensor.nbytes >= LARGE and is_dense and not tensor.nbytes % _WORD and not start % _WORD)


def _checksum(tensor: Tensor) -> Tensor:
    return lane_sums([tensor.view(-1).view(torch.int64)])

"""Page-locks host memory, so that a GPU copies into it at the speed of its link, and without blocking the host."""

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor

PIECE = 256 << 20
"""Bytes that one call page-locks. It holds a lock of the driver, and some kernels refuse more than 2 GB."""
_RELAXED = 2
"""`cudaStreamCaptureModeRelaxed`."""


def module_of(device: torch.device) -> Any:
    """`torch.cuda`, or its counterpart for this device; None if there is none."""
    return getattr(torch, device.type, None)


def can_lock_for(device: torch.device) -> bool:
    """Whether memory can be page-locked in place for this device."""
    return hasattr(module_of(device), "cudart")


class PageLock:
    """Page-locks host memory for a CUDA device, as far as it can. Copies work without, only slower."""

    def __init__(self, memory: Tensor, device: torch.device) -> None:
        """`memory` is a flat tensor of bytes that begins at a page."""
        self._memory, self._device = memory, device
        self._module = module_of(device)
        self._locked: list[int] = []

    @property
    def is_complete(self) -> bool:
        """Whether all of the memory is locked."""
        return len(self._locked) * PIECE >= len(self._memory)

    def acquire(self, stops: Callable[[], bool] = bool) -> str:
        """Lock the pages, from any thread, until `stops()` is true. Return a description of a failure, or ""."""
        if not can_lock_for(self._device):
            return ""
        with self._on_any_thread():
            for piece in self._memory.split(PIECE):
                if stops():
                    break
                if code := int(self._module.cudart().cudaHostRegister(piece.data_ptr(), len(piece), 0)):
                    with suppress(RuntimeError):  # else this thread's next kernel would report that error
                        torch.ones(1, device=self._device)
                    return (
                        f"only {len(self._locked) * PIECE >> 20} of {len(self._memory) >> 20} MiB can be page-locked "
                        f"for {self._device} (cudaHostRegister gives error {code})"
                    )
                self._locked.append(piece.data_ptr())
        return ""

    def release(self) -> None:
        """Unlock the pages, from any thread. They must not be unmapped before."""
        while self._locked:
            with self._on_any_thread():
                self._module.cudart().cudaHostUnregister(self._locked.pop())

    @contextmanager
    def _on_any_thread(self) -> Iterator[None]:
        """Keep the block's calls from making a context on GPU 0, and from breaking the capture of a CUDA graph."""
        exchange = getattr(ctypes.CDLL(None), "cudaThreadExchangeStreamCaptureMode", lambda mode: None)
        mode = ctypes.byref(ctypes.c_int(_RELAXED))
        with self._module.device(self._device):
            exchange(mode)
            try:
                yield
            finally:
                exchange(mode)

    def copy(self, room: Tensor, source: Tensor) -> None:
        """Begin a copy from a device into a dense view of the memory, on the current stream."""
        offset = room.data_ptr() - self._memory.data_ptr()
        if not self._locked or offset % PIECE + room.nbytes <= PIECE:
            room.copy_(source, non_blocking=bool(self._locked))
        elif source.stride() != room.stride():
            room.copy_(source.cpu())
        else:  # CUDA refuses a copy that spans two registered ranges
            cuts = [each // room.element_size() for each in range(PIECE - offset % PIECE, room.nbytes, PIECE)]
            flats = (each.as_strided((each.numel(),), (1,)).tensor_split(cuts) for each in (room, source))
            for target, piece in zip(*flats, strict=True):
                target.copy_(piece, non_blocking=True)

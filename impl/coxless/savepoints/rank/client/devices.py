"""Copies from a device into a slot: page-locking, and the waits for the device.

A savepoint waits for all streams, and a resume does so before and after it restores the state. The checksums need
32 MiB on the device for a moment. A background thread page-locks the host copies after the second step. The pause
that the log reports leaves out the first wait, the page-locking and the one copy of frozen weights.
"""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from torch import Tensor

logger = logging.getLogger("coxless.tracking.client.devices")

PIECE = 256 << 20
"""Bytes that one call page-locks. It holds a lock of the driver, and some kernels refuse more than 2 GB."""


def synchronize(devices: Iterable[torch.device]) -> None:
    """Wait for all streams of these devices."""
    for device in devices:
        if hasattr(module := _module_of(device), "synchronize"):
            module.synchronize(device)


@contextmanager
def between_synchronizations(devices: Iterable[torch.device]) -> Iterator[None]:
    """Order the block after the earlier work of all streams, and before their later work.

    That holds for these devices, and for each GPU on which this process has tensors.
    """
    gpus = range(torch.cuda.device_count() if torch.cuda.is_initialized() else 0)
    used = {*devices, *(torch.device("cuda", index) for index in gpus if torch.cuda.memory_reserved(index))}
    synchronize(used)
    yield
    synchronize(used)


def _module_of(device: torch.device) -> Any:
    return getattr(torch, device.type, None)


class PageLock:
    """Page-locks host memory for a CUDA device, as far as it can. Copies work without, only slower."""

    def __init__(self, memory: Tensor, device: torch.device) -> None:
        self._memory, self._device = memory, device
        self._module = _module_of(device)
        self._locked: list[int] = []

    def acquire(self) -> None:
        """Lock the pages, from any thread. A failure is logged."""
        if not hasattr(self._module, "cudart"):
            return
        with self._module.device(self._device):  # else a new thread would make a context on GPU 0
            for piece in self._memory.split(PIECE):
                if code := int(self._module.cudart().cudaHostRegister(piece.data_ptr(), len(piece), 0)):
                    logger.warning(
                        "only %d of the %d MiB of a savepoint's slot can be page-locked for %s (cudaHostRegister gives "
                        "error %d), so savepoints pause the training for longer. Check 'ulimit -l' and the free memory",
                        *(len(self._locked) * PIECE >> 20, len(self._memory) >> 20, self._device, code),
                    )
                    with suppress(RuntimeError):  # else this thread's next kernel would report that error
                        torch.ones(1, device=self._device)
                    return
                self._locked.append(piece.data_ptr())

    def release(self) -> None:
        """Unlock the pages. They must not be unmapped before."""
        while self._locked:
            with self._module.device(self._device):
                self._module.cudart().cudaHostUnregister(self._locked.pop())

    def copy(self, room: Tensor, source: Tensor) -> None:
        """Begin a copy from a device into a dense view of the memory. It is complete after `synchronize`."""
        offset = room.storage_offset() * room.element_size()
        if not self._locked or offset % PIECE + room.nbytes <= PIECE:
            room.copy_(source, non_blocking=bool(self._locked))
        elif source.stride() != room.stride():
            room.copy_(source.cpu())
        else:  # CUDA refuses a copy that spans two registered ranges
            cuts = [each // room.element_size() for each in range(PIECE - offset % PIECE, room.nbytes, PIECE)]
            flats = (each.as_strided((each.numel(),), (1,)).tensor_split(cuts) for each in (room, source))
            for target, piece in zip(*flats, strict=True):
                target.copy_(piece, non_blocking=True)

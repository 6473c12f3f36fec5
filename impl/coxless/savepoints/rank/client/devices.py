"""Copies from a device into a slot: page-locking, and the waits for the device.

A savepoint waits for all streams, and a resume does so before and after it restores the state. The checksums need
32 MiB on the device for a moment. A background thread page-locks the host copies after the second step. The pause
that the log reports leaves out the first wait, the page-locking and the one copy of frozen weights.
"""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch
from torch import Tensor

if TYPE_CHECKING:
    from coxless._internal.page_lock import PageLock

logger = logging.getLogger(__name__)


def synchronize(devices: Iterable[torch.device]) -> None:
    """Wait for all streams of these devices."""
    for device in devices:
        if wait := getattr(getattr(torch, device.type, None), "synchronize", None):
            wait(device)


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


def lock(memory: Tensor, device: torch.device) -> PageLock:
    """Page-lock a slot's memory for a device, from any thread. A failure is logged."""
    from coxless._internal.page_lock import PageLock  # a rank on the CPU starts without it

    page_lock = PageLock(memory, device)
    if failure := page_lock.acquire():
        logger.warning(
            "%s, so savepoints pause the training for longer. Check 'ulimit -l' and the free memory", failure
        )
    return page_lock

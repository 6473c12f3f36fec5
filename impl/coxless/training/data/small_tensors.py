"""How a small tensor gets from a worker to its rank.

torch gives each tensor a piece of shared memory, and hands it over on a new connection. That takes a millisecond,
whatever the size. Labels and tokens are quicker in the DataLoader's message itself.
"""

from __future__ import annotations

import ctypes
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch.multiprocessing.reductions import reduce_storage

SMALL = 16 << 10
"""The most bytes of a tensor's memory that go in the message."""


def send_small_tensors_as_bytes() -> None:
    """From now on this process sends a copy of a small tensor, over any queue. Call it only in a worker."""
    # The memory, and not the tensor: torch still sees to types and strides, and views stay views of each other.
    ForkingPickler.register(torch.UntypedStorage, _reduce)


def _reduce(storage: torch.UntypedStorage) -> Any:
    if storage.device.type == "cpu" and 0 < storage.nbytes() <= SMALL:
        return _storage_of, (ctypes.string_at(storage.data_ptr(), storage.nbytes()),)
    return reduce_storage(storage)


def _storage_of(data: bytes) -> torch.UntypedStorage:
    return torch.UntypedStorage.from_buffer(data, dtype=torch.uint8)

"""Sends small tensors from a DataLoader worker to its rank as bytes, instead of through shared memory.

torch gives each tensor a piece of shared memory, and hands it over on a new connection. That takes a millisecond,
whatever the size. Labels and tokens are quicker in the DataLoader's message itself.
"""

import ctypes
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch.multiprocessing.reductions import reduce_storage

SMALL = 16 << 10
"""The size in bytes up to which a storage is sent in the message."""


def send_small_tensors_as_bytes() -> None:
    """Make multiprocessing send this process's CPU tensors of up to `SMALL` bytes by value, which is faster.

    Call it only in a DataLoader worker: it affects every queue, and such tensors no longer arrive in shared memory.
    """
    # Reduce the storage, not the tensor: torch then still handles dtypes and strides, and views stay views.
    ForkingPickler.register(torch.UntypedStorage, _reduce)


def _reduce(storage: torch.UntypedStorage) -> Any:
    if storage.device.type == "cpu" and 0 < storage.nbytes() <= SMALL:
        return _storage_of, (ctypes.string_at(storage.data_ptr(), storage.nbytes()),)
    return reduce_storage(storage)


def _storage_of(data: bytes) -> torch.UntypedStorage:
    return torch.UntypedStorage.from_buffer(data, dtype=torch.uint8)

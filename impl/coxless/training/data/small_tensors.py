"""How a batch gets from a worker to its rank.

torch gives each tensor a piece of shared memory, and hands it over on a new connection. That takes a millisecond,
whatever the size. Labels and tokens are quicker in the message itself.
"""

from __future__ import annotations

import ctypes
import pickle
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch

SMALL = 16 << 10
"""The most bytes of a tensor's memory that go in the message."""


class Packed:
    """A value that is pickled already. Whoever unpickles this gets the value.

    The DataLoader pickles on a thread that drops what it cannot pickle. The rank would wait for it for ever.
    """

    def __init__(self, value: object) -> None:
        """Raises TypeError for a value that cannot be pickled."""
        try:
            self._pickled = bytes(_Pickler.dumps(value))
        except Exception as error:
            raise TypeError(
                f"the batch cannot be sent from the worker to its rank ({error}): leave that out of it, or take "
                "num_workers=0"
            ) from error

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self._pickled,)


class _Pickler(ForkingPickler):
    def reducer_override(self, value: Any) -> Any:
        # The memory, and not the tensor: torch still sees to types and strides, and views stay views of each other.
        if type(value) is torch.UntypedStorage and value.device.type == "cpu" and 0 < value.nbytes() <= SMALL:
            return _storage_of, (ctypes.string_at(value.data_ptr(), value.nbytes()),)
        return NotImplemented


def _storage_of(data: bytes) -> torch.UntypedStorage:
    return torch.UntypedStorage.from_buffer(data, dtype=torch.uint8)

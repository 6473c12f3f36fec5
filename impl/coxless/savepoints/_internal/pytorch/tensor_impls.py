"""Where the C++ objects of a tensor keep its metadata, so that a million tensors can be compared without a call."""

import ctypes
import functools
from operator import attrgetter
from typing import NamedTuple

import torch

INLINE_DIMENSIONS = 5
"""The sizes and strides of a tensor with more dimensions lie outside of its `TensorImpl`."""
_OF_A_TENSOR, _OF_A_STORAGE = 22, 6
"""Words that a `TensorImpl` and a `StorageImpl` have at least."""

impl_address = attrgetter("_cdata")
"""That of a tensor's `TensorImpl`."""


class ImplLayout(NamedTuple):
    """Offsets in bytes."""

    storage: int
    """In a `TensorImpl`: the address of its `StorageImpl`. The sizes, strides, offset and dtype follow it."""
    end: int
    """Where those end."""
    data: int
    """In a `StorageImpl`: the address of the numbers."""


@functools.cache
def impl_layout() -> ImplLayout | None:
    """Find the fields in a tensor whose metadata are all different. None if this torch keeps any elsewhere."""
    sizes, strides, offset = (2, 3, 4, 6, 7), (11, 13, 17, 19, 23), 29
    with torch.inference_mode(False):
        probe = torch.empty(512, dtype=torch.float32, device="cpu").as_strided(sizes, strides, offset).data
        storage, before = probe.untyped_storage(), _words(impl_address(probe), _OF_A_TENSOR)
        probe.data = probe.view(torch.int32)
    words = _words(impl_address(probe), _OF_A_TENSOR)
    try:
        first = words.index(impl_address(storage))
        last = max(words.index(each, first) for each in (*sizes, *strides, offset, len(sizes)))
        dtype = max(index for index in range(last, _OF_A_TENSOR) if words[index] != before[index])
        data = _words(impl_address(storage), _OF_A_STORAGE).index(storage.data_ptr())
    except ValueError:
        return None
    return ImplLayout(8 * first, 8 * (dtype + 1), 8 * data)


def _words(address: int, count: int) -> list[int]:
    return list((ctypes.c_int64 * count).from_address(address))

"""A checksum of a batch or a sample that is the same in every process."""

from pickle import Pickler
from types import FunctionType
from typing import Any

import numpy
import torch
import xxhash

from coxless._internal.pytorch.dtensors import local
from coxless._internal.trees.bits import memory_of
from coxless._internal.trees.pieces import pieces_of

_DENSE_BYTES = 256 << 20
"""A sparse tensor counts as its dense form up to this size, as in the checksums that releases have stored."""


class _Hashing(Pickler):
    """What is serialized is never read back."""

    def __init__(self) -> None:
        self.hasher, self.is_whole = xxhash.xxh3_64(), True
        self.write = self.hasher.update
        super().__init__(self, protocol=5)
        self.fast = True  # The memo would make the bytes depend on which equal strings are one object.

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type | FunctionType) and value is not str:  # A local class cannot be pickled.
            return str, (value.__qualname__,)
        if isinstance(value, numpy.integer):  # the indices of many samplers, in each step
            return str, (int(value),)
        if not isinstance(value, torch.Tensor):
            return NotImplemented
        if value.is_meta or not (value.is_cpu or isinstance(self, _Thorough)):  # To read it would wait for the device.
            self.is_whole = False
            return str, ()
        if value.is_nested:
            return str, (value.unbind(),)
        if value.layout is not torch.strided:
            return str, _dense_parts(value)
        own, hasher = local(value), xxhash.xxh3_64()
        for piece in [own] if own.is_cpu and own.is_contiguous() else pieces_of(own):
            hasher.update(memory_of(piece))
        return str, (str(own.dtype), tuple(own.shape), hasher.intdigest())


def _dense_parts(tensor: torch.Tensor) -> tuple[object, ...]:
    """What stands for a sparse tensor. The dense form of a graph's adjacency matrix would fit into no memory."""
    if tensor.is_mkldnn or tensor.numel() * tensor.element_size() <= _DENSE_BYTES:
        return (tensor.cpu().to_dense(),)
    entries = tensor.detach().cpu().to_sparse_coo().coalesce()
    return tuple(tensor.shape), entries.indices(), entries.values()


class _Thorough(_Hashing):
    """It waits for devices, and calls Python for each object. That would take too long in every step."""

    def persistent_id(self, value: Any) -> Any:
        """The order of a set of strings is another in each process."""
        return sorted(checksum(each, thorough=True) for each in value) if isinstance(value, set | frozenset) else None


def checksum(item: Any, *, thorough: bool = False) -> tuple[int, bool]:
    """Return a number of 53 bits, and whether it covers all of the item.

    It covers the values of tensors on a device only if thorough, and nothing of an item that cannot be pickled.
    """
    pickler = _Thorough() if thorough else _Hashing()
    try:
        pickler.dump(item)
    except Exception:  # noqa: BLE001  It has run the code of any library.
        return 0, False
    return pickler.hasher.intdigest() >> 11, pickler.is_whole

"""Checksums of many small tensors, without Python code for each."""

from collections import defaultdict
from contextlib import suppress
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np
import xxhash
from numpy.typing import NDArray
from torch import Tensor

from coxless._internal.trees.bits import memory_of, storage_of
from coxless._internal.trees.digests import separate_digests
from coxless.savepoints._internal.pytorch.tensor_impls import INLINE_DIMENSIONS, impl_address, impl_layout
from coxless.savepoints.inferred_state.variables import checksums
from coxless.savepoints.inferred_state.variables.bulk import memory
from coxless.savepoints.inferred_state.variables.bulk.memory import Integers, Mask

_FORM = attrgetter("dtype", "shape")


class _Ranges(NamedTuple):
    """Where the numbers of some tensors lie, for as long as their metadata have this checksum."""

    metadata: int
    starts: Integers
    sizes: Integers


class TensorChecksums:
    """A checksum of the dtype, the shape and all bits of each tensor. One for the whole batch is tried first."""

    def __init__(self, tensors: list[Tensor]) -> None:
        self._first = self._look(tensors)

    def __call__(self, addresses: Integers) -> Mask:
        """Which of the tensors differ from the first look, unless the last call has told that already."""
        tensors, ranges = memory.objects_at(addresses), self._ranges
        is_in_place = ranges and ranges.metadata == _metadata(tensors)[0]
        if ranges and is_in_place and memory.checksum_at(ranges.starts, ranges.sizes) == self._of_all:
            return np.zeros(len(tensors), bool)
        changed: Mask = self._look(tensors) != self._first
        return changed

    def _look(self, tensors: list[Tensor]) -> NDArray[Any]:
        self._ranges = ranges = _ranges_of(tensors)
        if ranges is None:
            return _one_by_one(tensors)
        self._of_all = memory.checksum_at(ranges.starts, ranges.sizes)
        sums = np.fromiter(map(xxhash.xxh3_64_intdigest, memory.bytes_at(ranges.starts, ranges.sizes)), np.uint64)
        return sums ^ np.fromiter(map(hash, map(_FORM, tensors)), np.int64).view(np.uint64)


def _metadata(tensors: list[Tensor]) -> tuple[int, Integers]:
    """A checksum of all that says where their numbers are and what they mean, and the address of each storage."""
    layout = impl_layout()
    assert layout is not None
    impls = np.fromiter(map(impl_address, tensors), np.int64, len(tensors))
    fields = memory.words_at(impls + layout.storage, (layout.end - layout.storage) // 8)
    storages = fields[:, 0]
    data = memory.words_at(storages[storages != 0] + layout.data, 1).ravel()  # A sparse tensor has none.
    return xxhash.xxh3_64_intdigest(fields.data, xxhash.xxh3_64_intdigest(data.data)), data


def _ranges_of(tensors: list[Tensor]) -> _Ranges | None:
    """None unless all are small, and their values are the bytes at their address."""
    if impl_layout() is None or not all(map(attrgetter("is_cpu"), tensors)):
        return None
    by_dtype = dict(zip(map(attrgetter("dtype"), tensors), tensors, strict=True))
    if any(each.is_complex() or each.is_quantized for each in by_dtype.values()):
        return None
    with suppress(RuntimeError):  # One is sparse, or a CUDA graph has overwritten it.
        starts = np.fromiter(map(Tensor.data_ptr, tensors), np.int64)
        sizes = np.fromiter(map(attrgetter("nbytes"), tensors), np.int64)
        is_plain = all(map(Tensor.is_contiguous, tensors)) and not any(map(attrgetter("is_nested"), tensors))
        if is_plain and sizes.max() <= checksums.MAY_BE_MAPPED and max(map(Tensor.dim, tensors)) <= INLINE_DIMENSIONS:
            metadata, storages = _metadata(tensors)
            if storages[sizes > 0].all():  # FSDP frees those of tensors that stay.
                return _Ranges(metadata, starts, sizes.astype(np.int32))
    return None


def _one_by_one(tensors: list[Tensor]) -> NDArray[Any]:
    """The same checksums for tensors of any kind. Each device is awaited once."""
    sums, by_device = np.zeros(len(tensors), np.uint64), defaultdict[object, list[int]](list)
    for index, each in enumerate(tensors):
        if each.is_nested or (each.numel() and not storage_of(each)):
            sums[index] = checksums.of_items([each], ())[0]
        elif each.numel() and not each.is_cpu:
            by_device[each.device].append(index)
        elif each.numel() and each.nbytes > checksums.MAY_BE_MAPPED:
            sums[index] = checksums.of_items([each], ())[0]
        else:
            sums[index] = xxhash.xxh3_64_intdigest(memory_of(each) if each.numel() else b"") ^ hash(_FORM(each)) % 2**64
    for indices in by_device.values():
        for index, digest in zip(indices, separate_digests([tensors[each] for each in indices]), strict=True):
            sums[index] = (digest ^ hash(_FORM(tensors[index]))) % 2**64
    return sums

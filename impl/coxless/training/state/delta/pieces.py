"""How a tensor is cut. It follows from shape and dtype alone, so ranks with other strides or devices cut alike."""

from __future__ import annotations

import ctypes
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
import xxhash
from torch import Tensor

from coxless.training.group.agreement import bytes_of

PIECE_BYTES = 8 << 20


class Piece(NamedTuple):
    """A row-major stretch of a tensor, the unit that is hashed, compared and sent."""

    tensor: int
    """Its number in the state."""
    number: int
    """Within the tensor."""
    place: tuple[int | slice, ...]
    """`tensor[place]` is a view of it."""
    nbytes: int


def cut(tensor: int, dtype: torch.dtype, shape: Sequence[int], most: int) -> Iterator[Piece]:
    """The pieces of the tensor with this number, each of `most` bytes or fewer, or of one element."""
    nbytes = math.prod(shape) * dtype.itemsize
    if nbytes <= max(most, dtype.itemsize):
        yield from [Piece(tensor, 0, (), nbytes)] if nbytes else []
        return
    axis, row = len(shape) - 1, dtype.itemsize
    while row * shape[axis] <= most:
        axis, row = axis - 1, row * shape[axis]
    rows = max(1, most // row)
    places = itertools.product(*map(range, shape[:axis]), range(0, shape[axis], rows))
    for number, (*outer, first) in enumerate(places):
        last = min(first + rows, shape[axis])
        yield Piece(tensor, number, (*outer, slice(first, last)), (last - first) * row)


def checksum(tensor: Tensor) -> int:
    """The XXH3 of its elements in row-major order, as a signed number of 64 bits."""
    flat = bytes_of(tensor).cpu()
    # Its memory as it lies: torch gives out bytes only by way of numpy, which need not be there.
    memory = (ctypes.c_char * flat.numel()).from_address(flat.data_ptr()) if flat.numel() else b""
    return xxhash.xxh3_64_intdigest(memory) - (1 << 63)


def identity(tensor: Tensor) -> tuple[object, ...]:
    """Equal for two tensors that are the same view of the same memory."""
    view = tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj(), tensor.is_neg()
    return tensor.device, tensor.data_ptr() or object(), *view  # empty tensors and wrappers have no address

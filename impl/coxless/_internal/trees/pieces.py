"""How a tensor is cut. It follows from shape and dtype alone, so ranks with other strides or devices cut alike."""

import cmath
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
import xxhash
from torch import Tensor

from coxless._internal.trees.bits import bytes_of, memory_of
from coxless._internal.trees.mapping import mapped
from coxless._internal.trees.packing import pack
from coxless._internal.trees.subclasses import has_inner, plain_tensors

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
    return xxhash.xxh3_64_intdigest(memory_of(tensor)) - (1 << 63)


def identity(tensor: Tensor) -> tuple[object, ...]:
    """Equal for two tensors that are the same view of the same memory."""
    view = tensor.dtype, tensor.shape, tensor.stride(), tensor.is_conj(), tensor.is_neg()
    return tensor.device, tensor.data_ptr() or object(), *view  # empty tensors and wrappers have no address


def same_bits(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors have one dtype and shape, and equal bits. It needs memory for a piece at most."""
    if one.dtype != other.dtype or one.shape != other.shape:
        return False
    if has_inner(one) or has_inner(other):
        (text, tensors), (other_text, others) = pack(one), pack(other)
        return text == other_text and all(map(same_bits, tensors, others, strict=True))
    for pair in zip(pieces_of(one), pieces_of(other), strict=True):
        flats = [bytes_of(each).to(one.device) for each in pair]
        if not any(each.numel() % 8 or each.storage_offset() % 8 for each in flats):
            flats = [each.view(torch.int64) for each in flats]  # seven times as fast
        if not torch.equal(*flats):
            return False
    return True


def content_key(tensor: Tensor) -> str:
    """32 hexadecimal digits that stand for its dtype, shape and bits, on any device."""
    sums = [checksum(piece) for piece in pieces_of(tensor, 4 << 20)]  # checkpoints hold such keys: keep the size
    return xxhash.xxh3_128_hexdigest(repr((tensor.dtype, [*tensor.shape], sums)).encode())


def pieces_of(tensor: Tensor, most: int = PIECE_BYTES) -> Iterator[Tensor]:
    """Views of at most so many bytes that cover a dense tensor, in row-major order."""
    tensor = tensor.detach()
    if 0 < tensor.nbytes <= most:
        return iter([tensor])
    return (tensor[piece.place] for piece in cut(0, tensor.dtype, tensor.shape, most))


def has_nan(tensor: Tensor) -> bool:
    """Whether a dense tensor has a NaN. It needs memory for a piece at most."""
    if has_inner(tensor):
        return any(map(has_nan, plain_tensors(tensor)))
    has_sum = tensor.element_size() > 1 and tensor.dtype is not torch.complex32
    if has_sum and cmath.isfinite(tensor.sum().item()):  # the quick way, which waits for a device once
        return False
    return any(piece.isnan().any() for piece in pieces_of(tensor))


def same_trees(tree: object, other: object) -> bool:
    """Whether two trees have the same structure and the same bits."""
    (text, tensors), (other_text, others) = (pack(mapped(each, lambda own: own)) for each in (tree, other))
    return text == other_text and all(map(same_bits, tensors, others, strict=False))

"""Reads tensors for writes that torch does not count. Large ones are read in turns, so that no step stalls."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import TypeVar

import torch
import xxhash
from torch import Tensor

from coxless.training.group.agreement import bytes_of
from coxless.training.state.delta.pieces import checksum, cut

Key = TypeVar("Key")
Place = tuple[int | slice, ...]

PERIOD = 256
"""Savepoints. In so many each piece has its turn once."""
TURN_BYTES = 16 << 20
"""What a savepoint reads, unless a period would not be enough for all."""


def turns(tensors: Mapping[Key, Tensor]) -> dict[int, list[tuple[Key, Place]]]:
    """The pieces of all tensors, by the savepoint of each period that reads them. A piece is `tensors[key][place]`."""
    share = max(TURN_BYTES, -(-sum(each.nbytes for each in tensors.values()) // PERIOD))
    due, before = defaultdict(list), 0
    for key, tensor in tensors.items():
        for piece in cut(0, tensor.dtype, tensor.shape, share):
            due[before // share].append((key, piece.place))
            before += piece.nbytes
    return dict(due)


def probe_of(piece: Tensor) -> int | Tensor:
    """A checksum. That of a device stays there, so that taking it waits for nothing."""
    if piece.is_cpu:
        return checksum(piece)
    flat = bytes_of(piece)
    aligned = flat.numel() % 4 == 0 and flat.storage_offset() % 4 == 0
    return flat.view(torch.int32).sum(dtype=torch.int32) if aligned else flat.sum(dtype=torch.uint8)


def same_bits(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors have one dtype and shape, and equal bits. It needs memory for a piece at most."""
    if one.dtype != other.dtype or one.shape != other.shape:
        return False
    for pair in zip(_pieces(one), _pieces(other), strict=True):
        flats = [bytes_of(each).to(one.device) for each in pair]
        if not any(each.numel() % 8 or each.storage_offset() % 8 for each in flats):
            flats = [each.view(torch.int64) for each in flats]  # seven times as fast
        if not torch.equal(*flats):
            return False
    return True


def content_key(tensor: Tensor) -> str:
    """32 hexadecimal digits that stand for its dtype, shape and bits, on any device."""
    sums = [checksum(piece) for piece in _pieces(tensor, 4 << 20)]  # checkpoints hold such keys: keep the size
    return xxhash.xxh3_128_hexdigest(repr((tensor.dtype, [*tensor.shape], sums)).encode())


def _pieces(tensor: Tensor, most: int = TURN_BYTES) -> Iterator[Tensor]:
    tensor = tensor.detach()
    return (tensor[piece.place] for piece in cut(0, tensor.dtype, tensor.shape, most))

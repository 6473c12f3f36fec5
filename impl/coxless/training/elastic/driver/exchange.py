"""The all-gather that comes with each vote. Every rank gets the private state of all, so none dies with its rank.

It runs in each step, so it works on bytes: each operation on a tensor would cost more than copying a message.
"""

from __future__ import annotations

import ctypes
import math
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coxless.training.group.agreement import bytes_of
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.transfer import pack, tensors_of, unpack

Parts = dict[str, bytes]
"""Trees by name, each as `encoded` gives it. They are decoded only when somebody resumes."""

_LENGTH = struct.Struct("<q")
_FIRST_CAPACITY = 16 << 10


class Message(NamedTuple):
    """What one rank sends."""

    returns: bool
    """The function has returned. Otherwise it has come to a savepoint."""
    digest: int
    """Of the weights at the last savepoint, if they are compared now; else 0."""
    parts: Parts


def encoded(tree: object) -> bytes:
    """A copy of a tree. Raises TypeError for one that cannot be sent."""
    shape, tensors = pack(tree)
    for device in {each.device for each in tensors if not each.is_cpu}:  # each copy waits for its device
        places = [at for at, each in enumerate(tensors) if each.device == device]
        moved = torch.cat([bytes_of(tensors[at]) for at in places]).cpu().split([tensors[at].nbytes for at in places])
        for at, piece in zip(places, moved, strict=True):
            tensors[at] = piece
    if odd := {type(each).__name__ for each in tensors if not each.data_ptr() and each.numel()}:
        raise TypeError(f"a {min(odd)} cannot be a part of one rank's state: keep a plain tensor")
    dense = [each if _is_dense(each) else bytes_of(each) for each in tensors]
    text = shape.encode()
    return b"".join([_LENGTH.pack(len(text)), text, *map(_memory, dense)])


def decoded(blob: bytes) -> Any:
    """The tree that was encoded, in memory of its own."""
    start = _LENGTH.size + _LENGTH.unpack_from(blob)[0]
    shape, tensors = blob[_LENGTH.size : start].decode(), []
    for dtype, sizes in tensors_of(shape):
        end = start + math.prod(sizes) * dtype.itemsize
        tensors.append(tensor := torch.empty(sizes, dtype=dtype, device="cpu"))
        _memory(tensor)[:] = memoryview(blob)[start:end]
        start = end
    return unpack(shape, tensors)


class Exchange:
    """The all-gathers of one process group. In the steady state each is one collective."""

    def __init__(self, group: EpochGroup, names: Sequence[str]) -> None:
        """names: of the parts that a message may have. The first one comes with each."""
        self._group, self._names = group, names
        self._header = struct.Struct(f"<?Q{len(names)}q")
        self._allocate(_FIRST_CAPACITY)

    def _allocate(self, capacity: int) -> None:
        self._capacity, width = capacity, self._header.size + capacity
        self._sent, self._came = _buffer(width), _buffer(self._group.size * width)
        self._writable, self._readable = _memory(self._sent), _memory(self._came)

    def __call__(self, mine: Message) -> list[Message]:
        """The messages of all, by index. Raises CollectiveError."""
        group, header = self._group, self._header
        if group.size == 1:
            return [mine]
        parts = [mine.parts.get(name, b"") for name in self._names]
        own = b"".join(parts)
        inline = header.pack(mine.returns, mine.digest, *map(len, parts)) + own * (len(own) <= self._capacity)
        self._writable[: len(inline)] = inline
        group.all_gather(self._came, self._sent)
        messages, usual = [], 0
        for index in range(group.size):
            row = self._readable[index * len(self._writable) :]
            returns, digest, *lengths = header.unpack_from(row)
            body, start, came = row[header.size :], 0, {}
            if sum(lengths) > self._capacity:
                body = _memory(large := _buffer(sum(lengths)))
                if index == group.index:
                    body[:] = own
                group.broadcast(large, index)
            for name, length in zip(self._names, lengths, strict=True):
                came[name], start = bytes(body[start : start + length]), start + length
            messages.append(Message(returns, digest, {name: part for name, part in came.items() if part}))
            usual = max(usual, lengths[0])
        if usual > self._capacity or usual + 2048 < self._capacity // 2:
            self._allocate(usual + usual // 8 + 1024)
        return messages


def _buffer(size: int) -> Tensor:
    with torch.inference_mode(False):  # it may be used again outside of that mode
        return torch.zeros(size, dtype=torch.uint8, device="cpu")


def _is_dense(tensor: Tensor) -> bool:
    return bool(tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg())


def _memory(tensor: Tensor) -> memoryview:
    """The bytes of a dense tensor on the CPU. They are valid only while the tensor lives."""
    if not tensor.nbytes:
        return memoryview(bytearray())
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")

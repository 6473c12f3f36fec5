"""The all-gather that comes with each vote. Every rank gets the private state of all, so none dies with its rank."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from coxless.training.group.agreement import bytes_of
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.transfer import pack, tensors_of, unpack

Parts = dict[str, Tensor]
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


def encoded(tree: object) -> Tensor:
    """A copy of a tree, as bytes on the CPU. Raises TypeError for one that cannot be sent."""
    shape, tensors = pack(tree)
    text = shape.encode()
    pieces = [bytes_of(each) for each in tensors]
    for device in {piece.device for piece in pieces if not piece.is_cpu}:  # each copy waits for its device
        places = [at for at, piece in enumerate(pieces) if piece.device == device]
        moved = torch.cat([pieces[at] for at in places]).cpu().split([len(pieces[at]) for at in places])
        for at, piece in zip(places, moved, strict=True):
            pieces[at] = piece
    return torch.cat([_as_tensor(_LENGTH.pack(len(text)) + text), *pieces])


def decoded(blob: Tensor) -> Any:
    """The tree that was encoded, in memory of its own."""
    (length,) = _LENGTH.unpack(bytes(blob[: _LENGTH.size].tolist()))
    start = _LENGTH.size + length
    shape, tensors = bytes(blob[_LENGTH.size : start].tolist()).decode(), []
    for dtype, sizes in tensors_of(shape):
        end = start + math.prod(sizes) * dtype.itemsize
        tensors.append(tensor := torch.empty(sizes, dtype=dtype, device="cpu"))
        bytes_of(tensor).copy_(blob[start:end])
        start = end
    return unpack(shape, tensors)


class Exchange:
    """The all-gathers of one process group. In the steady state each is one collective."""

    def __init__(self, group: EpochGroup, names: Sequence[str]) -> None:
        """names: of the parts that a message may have. The first one comes with each."""
        self._group, self._names = group, names
        self._header = struct.Struct(f"<qQ{len(names)}q")
        self._capacity = _FIRST_CAPACITY

    def __call__(self, mine: Message) -> list[Message]:
        """The messages of all, by index. Raises CollectiveError."""
        group, header = self._group, self._header
        if group.size == 1:
            return [mine]
        parts = [mine.parts[name] for name in self._names if name in mine.parts]
        lengths = [len(mine.parts.get(name, ())) for name in self._names]
        sent = torch.zeros(header.size + self._capacity, dtype=torch.uint8, device="cpu")
        inline = [_as_tensor(header.pack(mine.returns, mine.digest, *lengths))]
        inline += parts if sum(lengths) <= self._capacity else []
        torch.cat(inline, out=sent[: sum(map(len, inline))])
        came = sent.new_empty(group.size, len(sent))
        group.all_gather(came.view(-1), sent)
        messages, usual = [], 0
        for index, row in enumerate(came[:, : header.size].tolist()):
            returns, digest, *lengths = header.unpack(bytes(row))
            if sum(lengths) <= self._capacity:
                body = came[index, header.size : header.size + sum(lengths)]
            else:
                body = torch.cat(parts) if index == group.index else sent.new_empty(sum(lengths))
                group.broadcast(body, index)
            named = zip(self._names, body.split(lengths), strict=True)
            messages.append(Message(bool(returns), digest, {name: part for name, part in named if len(part)}))
            usual = max(usual, lengths[0])
        if usual > self._capacity or usual < self._capacity // 2:
            self._capacity = usual + usual // 8 + 1024
        return messages


def _as_tensor(data: bytes) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)

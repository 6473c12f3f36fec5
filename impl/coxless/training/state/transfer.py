"""Broadcasts a nested state dict over a process group, as raw bytes.

The chunks depend only on the header, never on the devices of a rank's tensors, so all ranks cut the bytes in the same
way. A checksum is sent along, so that memory which was never written is not taken for the state.
"""

import json
import math
import struct
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees.bits import bytes_of, memory_of, tensor_from
from coxless._internal.trees.packing import digest_of as digest_of  # public here
from coxless._internal.trees.packing import no_state, pack, parsed, tensors_of, unpack
from coxless.errors import CorruptStateError, DamagedStateError, StateTransferError
from coxless.training.group.epoch_group import EpochGroup
from coxless.training.state.pace import Pace
from coxless.training.state.progress import SENDING, Parties, Progress

CHUNK_BYTES = 32 << 20
LONGEST_SHAPE = 64 << 20
"""The most bytes in a state's JSON header."""
LONGEST_REASON = 2000
"""The most bytes of the message that says why a state cannot be sent."""
_STATE, _REFUSED = 1, 2
_PREFIX = struct.Struct("<qq")
"""What precedes a broadcast text: its kind (`_STATE` or `_REFUSED`), and its length in bytes."""
_FIRST_BYTES = 8 << 10
"""The size of the first collective. A new TCP connection sends this much without waiting for an acknowledgement."""


def broadcast_state(
    group: EpochGroup,
    tree: object,
    source: int,
    *,
    device: torch.device | str = "cpu",
    keep: bool = True,
    home: torch.device | None = None,
) -> Any:
    """Broadcasts `tree`, a nested state dict, from group index `source` and returns it. All ranks must call it.

    The received tensors are new, so a failed transfer leaves the receiver as it was. What has arrived is compared with
    a digest of what was sent. A transfer that is long or large logs its progress.

    Args:
        group: The ranks that take part.
        tree: The state. Only the source reads it.
        source: The index of the sender in the group.
        device: The device on which the backend takes tensors.
        keep: Whether this receiver wants the state. If not, it gets None.
        home: Where the received tensors go, by default `device`. Those that are on the CPU at the source, as some
            counters of optimizers have to be, stay on the CPU.

    Raises:
        CollectiveError: The broadcast cannot complete.
        CorruptStateError: The received description of the state is malformed.
        DamagedStateError: The state did not arrive as it was sent.
        TypeError: At the source, if `tree` holds anything but None, numbers, strings, dense tensors, and containers.
        StateTransferError: At all other ranks in that case. It names the reason.
    """
    if group.index == source:
        try:
            (shape, tensors), digest = pack(tree), digest_of(tree)
        except TypeError as error:
            refuse_state(group, str(error), source, device=device)
            raise
        header = json.dumps({"digest": digest, "cpu": [t.device.type == "cpu" for t in tensors], "shape": shape})
        broadcast_header(group, header.encode(), source, device)
        _broadcast_bytes(group, tensors, source, device, sum(each.nbytes for each in tensors))
        return tree
    digest, on_cpu, shape = _header(broadcast_header(group, b"", source, device))
    described = list(tensors_of(shape))
    if len(on_cpu) != len(described):
        raise CorruptStateError(
            f"the state is announced with {len(on_cpu)} tensors, and its shape names {len(described)}"
        )
    total = sum(math.prod(sizes) * dtype.itemsize for dtype, sizes in described)
    if not keep:
        _broadcast_bytes(group, None, source, device, total)
        return None
    places = ["cpu" if cpu else home or device for cpu in on_cpu]
    tensors = [
        torch.empty(sizes, dtype=dtype, device=where) for (dtype, sizes), where in zip(described, places, strict=True)
    ]
    _broadcast_bytes(group, tensors, source, device, total)
    state = unpack(shape, tensors)
    if digest_of(state) != digest:
        raise DamagedStateError("the state did not arrive as it was sent: its digest is another one")
    return state


def broadcast_header(group: EpochGroup, header: bytes, source: int, device: torch.device | str) -> str:
    """Broadcasts `header`, the JSON that describes a state dict, from group index `source`, and returns it as text.

    The other ranks pass b"". They raise StateTransferError if the source has called `refuse_state` instead.
    """
    kind, text = _broadcast_text(group, _STATE, header, source, device)
    if kind == _REFUSED:
        raise StateTransferError(f"the state cannot be sent: {text}")
    return text


def refuse_state(group: EpochGroup, reason: str, source: int, *, device: torch.device | str = "cpu") -> None:
    """Tells the ranks that wait in `broadcast_header` that this rank cannot send its state dict, and the `reason`.

    `source` is this rank's index in the process group.
    """
    _broadcast_text(group, _REFUSED, reason.encode(errors="replace")[:LONGEST_REASON], source, device)


def _broadcast_text(
    group: EpochGroup, kind: int, text: bytes, source: int, device: torch.device | str
) -> tuple[int, str]:
    """Broadcasts `kind` and `text` from group index `source`, and returns both, with the text decoded.

    `kind` is `_STATE` for a state dict's header, or `_REFUSED` for the reason why none is sent. The other ranks'
    `kind` and `text` are ignored. A text that does not fit into `_FIRST_BYTES` takes a second collective.
    """
    whole = _PREFIX.pack(kind, len(text)) + text
    came = _broadcast_block(group, whole[:_FIRST_BYTES], _FIRST_BYTES, source, device)
    kind, size = _PREFIX.unpack_from(came)
    if group.index != source and not (kind in (_STATE, _REFUSED) and 0 < size <= LONGEST_SHAPE):
        raise CorruptStateError(f"the state is announced with {size} bytes of shape; 1 to {LONGEST_SHAPE} can be")
    end = _PREFIX.size + size
    if end > _FIRST_BYTES:
        came += _broadcast_block(group, whole[_FIRST_BYTES:], end - _FIRST_BYTES, source, device)
    return kind, came[_PREFIX.size : end].decode(errors="replace")


def _broadcast_block(group: EpochGroup, data: bytes, size: int, source: int, device: torch.device | str) -> bytes:
    """Broadcasts the source's `data`, padded to `size` bytes, and returns it."""
    flat = tensor_from(data.ljust(size)).to(device)
    group.broadcast(flat, source)
    return bytes(memory_of(flat))


def _broadcast_bytes(
    group: EpochGroup, tensors: Sequence[Tensor] | None, source: int, device: torch.device | str, total: int
) -> None:
    """Broadcasts the data of `tensors`, `total` bytes in all, from group index `source` into the others' `tensors`.

    The bytes travel concatenated, so a collective may span several tensors. A receiver that passes None discards them.
    """
    sending = group.index == source
    views = [] if tensors is None else [view for view in map(bytes_of, tensors) if view.numel()]
    parties = Parties([source], [index for index in range(group.size) if index != source])
    pace = Pace(group, device, Progress(SENDING, total, parties, group.index))
    for start in range(0, total, CHUNK_BYTES):
        size = min(CHUNK_BYTES, total - start)
        parts = list(_parts(views, start, size))
        if sending:
            flat, parts = torch.cat([part.to(device) for part in parts]), []
        else:
            flat = torch.empty(size, dtype=torch.uint8, device=device)
        pace.carry(size, partial(_start_part, group, flat, source), partial(_fill, parts, flat))
    pace.finish()


def _start_part(group: EpochGroup, flat: Tensor, source: int, part: slice) -> None:
    group.start_broadcast(flat[part], source)


def _fill(parts: Sequence[Tensor], flat: Tensor) -> None:
    if parts:
        for part, piece in zip(parts, flat.split([*map(len, parts)]), strict=True):
            part.copy_(piece)


def _parts(views: Iterable[Tensor], start: int, size: int) -> Iterator[Tensor]:
    """Yields the slices of the byte tensors `views` that cover bytes `start:start + size` of their concatenation."""
    offset = 0
    for view in views:
        first, last = max(start - offset, 0), min(start + size - offset, view.numel())
        if first < last:
            yield view[first:last]
        offset += view.numel()


def _header(text: str) -> tuple[str, list[bool], str]:
    match parsed(text):
        case {"digest": str(digest), "cpu": list(on_cpu), "shape": str(shape), **rest} if not rest:
            if all(type(each) is bool for each in on_cpu):
                return digest, on_cpu, shape
    raise no_state(text)

"""Copies of large tensors that spare the first touch of fresh memory, which costs ten times the copying."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor, nn

from coxless.training.state.delta import memory
from coxless.training.state.delta.schedule import batches

LARGE = memory.HUGE_PAGE
"""Bytes. A smaller tensor is simply cloned."""
BLOCK_BYTES = 64 << 20
"""What `rooms_like` allocates at a time."""
_ALIGNED = 64


def room_like(tensor: Tensor, device: torch.device | str | None = None) -> Tensor:
    """As `torch.empty_like`, in huge pages where it is large and on the CPU."""
    if not _is_large(tensor) or torch.device(device or tensor.device).type != "cpu":
        return torch.empty_like(tensor, device=device)
    return _within(memory.allocate((tensor.numel(),), tensor.dtype, "cpu"), 0, tensor)


def rooms_like(tensors: Sequence[Tensor], device: torch.device | str | None = None) -> list[Tensor]:
    """`room_like` of each, for copies that are freed together. Those of a few MiB fill huge pages only side by side."""
    rooms: dict[int, Tensor] = {}
    by_dtype = defaultdict(list)  # torch.save refuses one storage under two of them
    if sum(each.nbytes for each in tensors if _is_plain(each)) >= BLOCK_BYTES // 2:
        for at, each in enumerate(tensors):
            if _is_plain(each) and each.nbytes < BLOCK_BYTES // 2 and torch.device(device or each.device).type == "cpu":
                by_dtype[each.dtype].append(at)
    for dtype, indices in by_dtype.items():
        sizes = [-(-tensors[at].nbytes // _ALIGNED) * _ALIGNED for at in indices]
        for run in batches(sizes, BLOCK_BYTES):
            block, offset = memory.allocate((sum(sizes[run]) // dtype.itemsize,), dtype, "cpu"), 0
            for at, size in zip(indices[run], sizes[run], strict=True):
                rooms[at], offset = _within(block, offset // dtype.itemsize, tensors[at]), offset + size
    return [rooms[at] if at in rooms else room_like(each, device) for at, each in enumerate(tensors)]


def copies_of(tensors: Sequence[Tensor], device: torch.device | str | None = None) -> list[Tensor]:
    """`copy_of` each, in `rooms_like`."""
    with torch.inference_mode(False), torch.no_grad():
        if rooms := rooms_like(tensors, device):
            torch._foreach_copy_(rooms, list(tensors))
    return rooms


def copy_of(tensor: Tensor, device: torch.device | str | None = None) -> Tensor:
    """A detached copy with the same layout, on that device or on its own."""
    with torch.inference_mode(False):
        source = tensor.detach()
        if _is_large(source):
            return room_like(source, device).copy_(source)
        return source.clone() if device is None else source.to(device, copy=True)


def taken_over(tensor: Tensor, device: torch.device | str) -> Tensor:
    """The tensor itself if it is large, lies on that device and has its storage alone. Else a copy."""
    return tensor if _can_share(tensor, device) else copy_of(tensor, device)


def copy_on_write(tensor: Tensor, device: torch.device | str) -> Tensor:
    """As `copy_of`. A large one shares the memory until either is written, in whatever way torch offers.

    The one that is written moves to another address, so neither may be known by its address, as to a CUDA graph.
    """
    if _can_share(tensor, device):
        with suppress(AttributeError, RuntimeError):  # it is private, and not every allocator allows it
            return torch._lazy_clone(tensor)
    return copy_of(tensor, device)


def _within(block: Tensor, offset: int, like: Tensor) -> Tensor:
    strides = like.stride() if like.is_contiguous() else torch.empty_like(like, device="meta").stride()
    return block.new_empty(0).set_(block.untyped_storage(), offset, like.shape, strides)


def _is_plain(tensor: Tensor) -> bool:
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_quantized


def _is_large(tensor: Tensor) -> bool:
    return _is_plain(tensor) and tensor.nbytes >= LARGE


def _can_share(tensor: Tensor, device: torch.device | str) -> bool:
    if not _is_large(tensor) or tensor.device != torch.device(device) or tensor.is_inference():
        return False
    return bool(tensor.untyped_storage().nbytes() == tensor.nbytes)

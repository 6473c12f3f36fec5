"""Copies of large tensors that spare the first touch of fresh memory, which costs ten times the copying."""

from __future__ import annotations

from contextlib import suppress

import torch
from torch import Tensor, nn

from coxless.training.state.delta import memory


def room_like(tensor: Tensor, device: torch.device | str | None = None) -> Tensor:
    """As `torch.empty_like`, in huge pages where it is large and on the CPU."""
    if not _is_large(tensor) or torch.device(device or tensor.device).type != "cpu":
        return torch.empty_like(tensor, device=device)
    room = memory.allocate((tensor.numel(),), tensor.dtype, "cpu")
    return room.set_(room.untyped_storage(), 0, tensor.shape, torch.empty_like(tensor, device="meta").stride())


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


def _is_large(tensor: Tensor) -> bool:
    plain = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided and not tensor.is_quantized
    return plain and tensor.nbytes >= memory.HUGE_PAGE


def _can_share(tensor: Tensor, device: torch.device | str) -> bool:
    if not _is_large(tensor) or tensor.device != torch.device(device) or tensor.is_inference():
        return False
    return bool(tensor.untyped_storage().nbytes() == tensor.nbytes)

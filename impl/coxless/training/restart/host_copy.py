"""Copies the training state to host memory for a checkpoint. The training waits meanwhile."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from coxless._internal.trees.packing import pack, unpack


def copy_to_host(state: Mapping[str, Any], spare: list[Tensor]) -> tuple[Mapping[str, Any], list[Tensor]]:
    """Returns a CPU copy of `state`, made of plain types, and the list of its tensors. Tied tensors stay tied.

    `spare` has the tensors of an earlier copy, and is emptied. Those that fit are reused, since the page faults of
    fresh memory take several times as long as the copy.
    """
    shape, tensors = pack(state)
    keys = list(map(_identity, tensors))
    sources = dict(zip(keys, tensors, strict=True))
    rooms: dict[object, list[Tensor]] = defaultdict(list)
    while spare:
        rooms[spare[-1].dtype, spare[-1].shape].append(spare.pop())
    copies = {key: fit.pop() for key, each in sources.items() if (fit := rooms[each.dtype, each.shape])}
    rooms.clear()  # before more is allocated
    with torch.inference_mode(False):
        for key, each in sources.items():
            if key not in copies:
                copies[key] = torch.empty(each.shape, dtype=each.dtype, device="cpu")
            copies[key].copy_(each)
    return unpack(shape, [copies[key] for key in keys]), list(copies.values())


def _identity(tensor: Tensor) -> object:
    if not tensor.numel():  # all empty tensors have the same address
        return id(tensor)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()

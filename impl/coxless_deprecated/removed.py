"""Functions of an earlier release that the library itself no longer uses."""

from collections.abc import Iterable
from importlib import import_module
from typing import Any

import torch
from torch import Tensor


def never(exited: object) -> None:
    """A restart policy that restarts no rank."""


def average_buffers(group: Any, buffers: Iterable[Tensor], *, bucket_bytes: int = 8 << 20) -> None:
    """Replace floating-point buffers by their unweighted mean over an EpochGroup, and others by participant 0's.

    Raises:
        CollectiveError: A participant is gone. Some buffers are averaged by then, so roll all of them back.
    """
    for bucket in import_module("coxless.training.group.bucket").buckets(list(buffers), bucket_bytes):
        flat = torch.cat([buffer.reshape(-1) for buffer in bucket])
        if flat.is_floating_point():
            group.all_reduce(flat.div_(group.size))
        else:
            group.broadcast(flat.view(torch.uint8), 0)  # Gloo does not know every dtype
        for buffer, value in zip(bucket, flat.split([buffer.numel() for buffer in bucket]), strict=True):
            buffer.copy_(value.view_as(buffer))

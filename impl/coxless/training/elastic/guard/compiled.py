"""Two functional collectives that `torch.compile` writes. Torch's C++ does not hand them to a group in Python."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist


@contextmanager
def rerouted() -> Iterator[None]:
    """Within this they call the group's methods, as the other functional collectives do."""
    with torch.library._scoped_library("_c10d_functional", "IMPL") as library:
        for key in ("CPU", "CUDA"):  # torch's own kernels are for all devices, and yield to these
            library.impl("all_gather_into_tensor_out", _all_gather, key)
            library.impl("reduce_scatter_tensor_out", _reduce_scatter, key)
        yield


def _all_gather(tensor: torch.Tensor, size: int, group: Any, *, out: torch.Tensor) -> torch.Tensor:
    torch._C._distributed_c10d._register_work(out, _resolve(group).all_gather_single(out, tensor.contiguous()))
    return out


def _reduce_scatter(tensor: torch.Tensor, op: str, size: int, group: Any, *, out: torch.Tensor) -> torch.Tensor:
    options = dist.ReduceScatterOptions()
    options.reduceOp = getattr(dist.ReduceOp, op.upper())
    work = _resolve(group).reduce_scatter_single(out, tensor.contiguous(), options)
    torch._C._distributed_c10d._register_work(out, work)
    return out


def _resolve(group: Any) -> Any:
    return dist.distributed_c10d._resolve_process_group(group) if isinstance(group, str) else group

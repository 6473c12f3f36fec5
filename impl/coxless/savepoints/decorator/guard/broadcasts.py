"""DDP's constructor broadcasts the whole model through fresh buffers. In a re-entry most of it is equal already.

So the ranks compare checksums first, and send only the tensors that differ, in place. Each ends with the same bits as
after torch's broadcast. Tensors on an accelerator are left to torch: NCCL sends them faster than they could be hashed.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import utils

from coxless._internal.patching import wrapped
from coxless._internal.pytorch.c10d import CONSTRUCTOR_BROADCAST, serves_cpu
from coxless._internal.trees.bits import bytes_of
from coxless._internal.trees.pieces import checksum

LARGE = 256 << 10
"""Bytes. Smaller tensors are left to torch, which sends them together."""
_NOT_HASHED = 0


def sparing_broadcasts() -> AbstractContextManager[None]:
    """Within it, DDP's constructor sends only what differs. All ranks must enter it alike."""
    if not hasattr(utils, CONSTRUCTOR_BROADCAST):  # another torch, which only takes longer
        return nullcontext()
    return wrapped(utils, CONSTRUCTOR_BROADCAST, _broadcast)


def _broadcast(original: Callable[..., None], group: Any, tensors: list[Tensor], bucket_bytes: int, src: int) -> None:
    # Which collectives are made follows from sizes and gathered numbers alone: ranks may differ in device and layout.
    large = [each for each in tensors if each.numel() * each.element_size() >= LARGE]
    if not large or not serves_cpu(group):
        original(group, tensors, bucket_bytes, src)
        return
    mine = torch.tensor([checksum(each) if _is_plain(each) else _NOT_HASHED for each in large], device="cpu")
    rows = [torch.empty_like(mine) for _ in range(group.size())]
    group.allgather([rows], [mine]).wait()
    options, done = dist.BroadcastOptions(), set()
    options.rootRank = src
    for tensor, sums in zip(large, torch.stack(rows, dim=1).tolist(), strict=True):
        if _NOT_HASHED in sums:
            continue
        done.add(id(tensor))
        if len(set(sums)) > 1:
            if sums[group.rank()] != sums[src]:  # a savepoint has to notice the write, also if it fails half-way
                torch.autograd.graph.increment_version(tensor)
            group.broadcast([bytes_of(tensor)], options).wait()
    original(group, [each for each in tensors if id(each) not in done], bucket_bytes, src)


def _is_plain(tensor: Tensor) -> bool:
    """Whether `bytes_of` is a view of its memory."""
    dense = type(tensor) is Tensor and tensor.is_cpu and tensor.layout is torch.strided and not tensor.is_quantized
    return dense and tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg())

"""Sets NCCL up for aborts, so that the death of one rank does not end the others."""

from __future__ import annotations

import math
import os
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

from coxless._internal.pytorch.c10d import set_timeout
from coxless._internal.pytorch.private import custom_device_type
from coxless.protocol.variables import set_default, variable

ALIASES = {"nccl-legacy": "nccl"}
"""Other names of a backend. Torch 2.14 adds this one; `make_nccl` uses `ProcessGroupNCCL` for both."""
_NONBLOCKING = "TORCH_NCCL_USE_COMM_NONBLOCKING"
_HANGS_WHEN_NONBLOCKING = (2, 26)
"""The version of NCCL that hangs at random in non-blocking mode: pytorch/pytorch#153960."""


def prepare_environment(timeout: timedelta) -> None:
    """Set the environment variables that make NCCL abortable. They also apply to a backend that the user creates.

    `timeout` limits torch's wait for a communicator. Values that the user has set are kept, except that of
    TORCH_NCCL_BLOCKING_WAIT. The variables stay set, since the thread of an abandoned rendezvous may still read them.
    """
    # This disables torch's watchdog, which would kill this process when a dead peer holds up a collective.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    # A blocking communicator may wait for ever, and cannot be aborted safely meanwhile.
    set_default(os.environ, _NONBLOCKING, str(int(_version()[:2] != _HANGS_WHEN_NONBLOCKING)))
    # While torch waits for a communicator it holds a lock that an abort needs, by default for half an hour.
    set_default(os.environ, "TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(timeout.total_seconds())))
    # Connect all links in the rendezvous, and none in a later collective on the training thread.
    set_default(os.environ, "NCCL_RUNTIME_CONNECT", "0")
    # NVIDIA's own in-process restart requires this, and sums computed in the NVLink switch may differ from run to run.
    set_default(os.environ, "NCCL_NVLS_ENABLE", "0")


def _version() -> tuple[int, ...]:
    try:
        return tuple(torch.cuda.nccl.version())
    except AttributeError:  # a torch without NCCL
        return ()


def make_nccl(store: Store, rank: int, size: int, timeout: timedelta) -> Any:
    """Create an NCCL process group for this thread's current GPU. Raises ValueError without NCCL."""
    if not hasattr(dist, "ProcessGroupNCCL"):
        raise ValueError(
            f'the backend is "nccl", and torch {torch.__version__} was built without it: install a torch for CUDA, or '
            'take "gloo"'
        )
    options = dist.ProcessGroupNCCL.Options()
    set_timeout(options, timeout)
    options.config.blocking = int(variable(_NONBLOCKING, os.environ) == "0")
    # Unless it is told, the new backend takes the GPU whose number is `rank`.
    is_new = dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None)
    device = [torch.device("cuda", torch.cuda.current_device())] if is_new else []
    return dist.ProcessGroupNCCL(store, rank, size, options, *device)


def current_accelerator() -> torch.device | None:
    """The GPU, or other device, that this thread computes on; None if it uses none."""
    for kind in ("cuda", "xpu", custom_device_type()):
        module = getattr(torch, kind, None)
        if getattr(module, "is_initialized", bool)():
            return torch.device(kind, getattr(module, "current_device", int)())
    return None


def make_current(device: torch.device | None) -> None:
    """Make `device`, if any, current on this thread. A new thread starts on device 0, whatever the script has set."""
    if device is not None and device.index is not None and device.type != "cpu":
        getattr(getattr(torch, device.type, None), "set_device", int)(device.index)


def on_device(device: torch.device) -> AbstractContextManager[object]:
    """Return a context that makes `device` current. Unlike `set_device`, it initializes no other GPU at its exit."""
    select = getattr(getattr(torch, device.type, None), "device", None)
    return nullcontext() if select is None else select(device)

"""What NCCL needs before a group is made, so that the death of one rank does not end the others."""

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
"""From torch 2.15 on, that is the name of the backend that `make_nccl` makes, and "nccl" that of a new one."""
_NONBLOCKING = "TORCH_NCCL_USE_COMM_NONBLOCKING"
_HANGS_WHEN_NONBLOCKING = (2, 26)
"""This version of NCCL does, at random: pytorch/pytorch#153960."""


def prepare_environment(timeout: timedelta) -> None:
    """Set what torch and NCCL read when a group is made. So it holds for a user's own function, too.

    The variables stay set: a meeting that was left may still read them.
    """
    # No watchdog starts then. It would end this process for a collective that another rank's death has held up.
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    # A blocking communicator may wait for ever, and cannot be aborted safely meanwhile.
    set_default(os.environ, _NONBLOCKING, str(int(_version()[:2] != _HANGS_WHEN_NONBLOCKING)))
    # While torch waits for a communicator it holds a lock that an abort needs, by default for half an hour.
    set_default(os.environ, "TORCH_NCCL_NONBLOCKING_TIMEOUT", str(math.ceil(timeout.total_seconds())))
    # All links are made in the meeting, and none by a later collective on the training thread.
    set_default(os.environ, "NCCL_RUNTIME_CONNECT", "0")
    # NVIDIA's own in-process restart requires this, and sums that the switch makes may differ from run to run.
    set_default(os.environ, "NCCL_NVLS_ENABLE", "0")


def _version() -> tuple[int, ...]:
    try:
        return tuple(torch.cuda.nccl.version())
    except AttributeError:  # a torch without NCCL
        return ()


def make_nccl(store: Store, rank: int, size: int, timeout: timedelta) -> Any:
    """An NCCL group. It connects in its first collective. Raises ValueError if this torch has no NCCL."""
    if not hasattr(dist, "ProcessGroupNCCL"):
        raise ValueError(
            f'the backend is "nccl", and torch {torch.__version__} was built without it: install a torch for CUDA, or '
            'take "gloo"'
        )
    options = dist.ProcessGroupNCCL.Options()
    set_timeout(options, timeout)
    options.config.blocking = int(variable(_NONBLOCKING, os.environ) == "0")
    return dist.ProcessGroupNCCL(store, rank, size, options)


def current_accelerator() -> torch.device | None:
    """The GPU, or other device, that this thread computes on; None if it uses none."""
    for kind in ("cuda", "xpu", custom_device_type()):
        module = getattr(torch, kind, None)
        if getattr(module, "is_initialized", bool)():
            return torch.device(kind, getattr(module, "current_device", int)())
    return None


def make_current(device: torch.device | None) -> None:
    """Have this thread compute on a device. A new thread has device 0, whatever the script has chosen."""
    if device is not None and device.index is not None and device.type != "cpu":
        getattr(getattr(torch, device.type, None), "set_device", int)(device.index)


def on_device(device: torch.device) -> AbstractContextManager[object]:
    """Within it this thread computes on the device. Unlike `set_device`, its end makes no context on the former one."""
    select = getattr(getattr(torch, device.type, None), "device", None)
    return nullcontext() if select is None else select(device)

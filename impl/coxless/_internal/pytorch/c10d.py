"""The private state of `torch.distributed`."""

from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d


def store_of(group: Any = None) -> dist.Store:
    """The store of a process group, or of the default one."""
    return c10d._get_default_store() if group is None else c10d._get_process_group_store(group)


def has_run_forward(ddp: Any) -> bool:
    """Whether the script calls a DDP, and not only the module inside."""
    return bool(getattr(ddp, "_lazy_init_ran", True))


def interfaces_of(gloo: Any) -> int:
    """How many network interfaces a Gloo backend uses."""
    return len(gloo.options._devices)


def set_timeout(options: Any, timeout: timedelta) -> None:
    """Set the timeout in the options of a backend."""
    options._timeout = timeout


def communicator_of(nccl: Any) -> int:
    """The address of an NCCL backend's `ncclComm_t` on this thread's GPU, or 0 if it has none."""
    return int(nccl._comm_ptr())

"""What torch knows of this process's collectives. Any thread may ask, and nothing waits for a device."""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import torch
from torch.distributed import distributed_c10d as c10d

BACKWARD = "torch.autograd.graph", "_engine_run_backward"
"""The innermost Python frame of a backward pass, at whose end DDP waits for its gradients."""
DISPATCHERS = ("torch._ops", "torch._tensor", "torch.futures", "torch.utils._device")
"""Modules that only pass a call on."""
_NEW_BACKENDS = ("nccl2", "nccl-lazy")
"""From torch 2.15 on, "nccl" means the first. Each has a flight recorder of its own, without start events."""


def collective_device() -> torch.device:
    """The device on which the default group takes its tensors. The name of its backend need not tell."""
    group, cpu = torch.distributed.group.WORLD, torch.device("cpu")
    if not (kinds := group._device_types) or cpu in kinds:
        return cpu
    return group.bound_device_id or kinds[0]


def sequence_numbers() -> dict[str, int]:
    """How many collectives this rank has entered, by process group. Gloo also counts `send` and `recv`."""
    found = {}
    for group, ranks in dict(c10d._world.pg_group_ranks).items():
        with suppress(RuntimeError, AttributeError, ValueError):  # a backend that does not count
            found[f"{group.group_name} {min(ranks)}"] = int(group._get_sequence_number_for_group())
    return found


class NcclStatus:
    """Reads the counters that NCCL's watchdog keeps for the flight recorder."""

    def __init__(self) -> None:
        self._dumps: dict[str, Callable[..., bytes]] = {}
        if dump := getattr(torch._C._distributed_c10d, "_dump_nccl_trace_json", None):
            self._dumps["nccl"] = dump
        if dump := getattr(torch._C._distributed_c10d, "_dump_fr_trace_json", None):
            self._dumps |= {name: partial(dump, backend=name) for name in _NEW_BACKENDS if c10d.is_nccl_available()}
        self.has_start_events = False
        """Whether the last `is_pending` knew when the device comes to a collective."""
        self._stale = self._read()
        """An aborted group keeps its last counters for good."""

    def is_pending(self) -> bool | None:
        """Whether a collective has begun and not completed; None if the recorder knows of none.

        With start events (TORCH_NCCL_ENABLE_TIMING) it begins when the device comes to it, and otherwise when it is
        enqueued. Its end shows only when the watchdog has looked.
        """
        groups = [counters for name, counters in self._read().items() if counters != self._stale.get(name)]
        self.has_start_events = any(started >= 0 for _, started, _ in groups)
        if not groups:
            return None
        return any((enqueued if started < 0 else started) > completed for enqueued, started, completed in groups)

    def _read(self) -> dict[str, list[int]]:
        found = {}
        for backend, dump in list(self._dumps.items()):
            try:
                for name, status in json.loads(dump(includeCollectives=False))["pg_status"].items():
                    stages = "enqueued", "started", "completed"
                    found[f"{backend} {name}"] = [int(status[f"last_{stage}_collective"]) for stage in stages]
            except RuntimeError, TypeError, ValueError, LookupError:  # a torch with another format
                del self._dumps[backend]
        return found


def uses_gpu() -> bool:
    """Whether this process has begun to use a GPU."""
    return bool(torch.cuda.is_initialized() or torch.xpu.is_initialized())

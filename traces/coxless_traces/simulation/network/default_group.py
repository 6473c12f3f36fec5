"""torch's default process group on the simulated Gloo, so that the real FSDP2 runs in the ranks of a simulated host.

It builds on the process group with which torch tests FSDP in threads. That keeps the state of `torch.distributed` for
each real thread, so a rank has to run its whole script `on_a_real_thread`.
"""

import contextlib
import sys
from collections.abc import Iterator
from datetime import timedelta
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing._internal.distributed.multi_threaded_pg import ProcessLocalGroup, ThreadLocalWorld, ret_work

from coxless_traces.simulation.machine.standins import Overlay
from coxless_traces.simulation.network.gloo import Gloo, Prefixed

_BACKEND = "simulated"
_TIMEOUT = timedelta(minutes=30)
"""Gloo's default."""


class DefaultGroup(ProcessLocalGroup):  # type: ignore[misc]  # torch's types are not followed
    """Blocks in each collective, and raises RuntimeError as Gloo does if another rank of the host is gone."""

    def __init__(self, rank: int, size: int, peers: Any) -> None:
        super().__init__(rank, size)
        self._peers = peers

    def _of_all(self, tensor: Tensor) -> Tensor:
        """Return the tensors of all ranks, stacked."""
        sent, ones = torch.stack([tensor.detach()] * self.size()), [1] * self.size()
        self._peers.alltoall_base(came := torch.empty_like(sent), sent, ones, ones).wait(_TIMEOUT)
        return came

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], options: Any = None) -> Any:
        for output, each in zip(outputs[0], self._of_all(inputs[0]), strict=True):
            output.data.copy_(each.view_as(output))
        return ret_work(outputs)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], options: Any) -> Any:
        outputs[0].data.copy_(_reduced(self._of_all(torch.stack(inputs[0]))[:, self.rank()], options.reduceOp))
        return ret_work(outputs)

    def allreduce(self, tensors: list[Tensor], options: Any) -> Any:
        tensors[0].data.copy_(_reduced(self._of_all(tensors[0]), options.reduceOp))
        return ret_work(tensors)


def _reduced(parts: Tensor, operation: Any) -> Tensor:
    return {"SUM": torch.sum, "AVG": torch.mean}[operation.op.name](parts, 0)


@contextlib.contextmanager
def default_groups(gloo: Gloo) -> Iterator[tuple[object, object]]:
    """During the block each real thread can have a default group. Yields the stand-in for `torch.distributed`."""

    def init_process_group(_: str, *, store: Any, rank: int, world_size: int) -> None:
        peers = gloo.process_group(store, rank, world_size, _TIMEOUT)
        dist.Backend.register_backend(_BACKEND, lambda *_: DefaultGroup(rank, world_size, peers), devices=["cpu"])
        dist.init_process_group(_BACKEND, store=dist.HashStore(), rank=rank, world_size=world_size)

    replaced = {"ProcessGroupGloo": gloo.process_group, "PrefixStore": Prefixed}
    torch._C._distributed_c10d._set_thread_isolation_mode(True)
    try:
        # Each `init_process_group` wraps the hook once more.
        with patch.object(dist.distributed_c10d, "_world", ThreadLocalWorld()), patch("sys.excepthook", sys.excepthook):
            yield dist, Overlay(dist, gloo.network.scheduler, init_process_group=init_process_group, **replaced)
    finally:
        torch._C._distributed_c10d._set_thread_isolation_mode(False)

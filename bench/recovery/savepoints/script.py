"""A rank of the benchmark. Its arguments: a `Workload` as JSON, "tracked" or "plain", and the socket for orders."""

import time

FIRST_LINE = time.monotonic()

# ruff: noqa: E402
import json
import os
import sys
from collections.abc import Callable
from multiprocessing.connection import Client, Connection

import coxless

# isort: split
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from bench.recovery.savepoints.workloads import Workload

BATCHES = 100
"""In an epoch."""


class Pacer:
    """Holds the script at the top of its loop's body until an order comes: a number of steps, or "copy"."""

    def __init__(self, address: str, share: int) -> None:
        self._address, self._share = address, share
        self._orders: Connection | None = None
        self._buffers: tuple[Tensor, ...] = ()
        self._left = 0
        self._first_line = FIRST_LINE  # a resume restores the global, as it does any timer of the set-up
        self._set_up = self._began = self._ended = 0.0

    def set_up(self) -> None:
        self._set_up = time.monotonic()

    def end_step(self) -> None:
        self._ended, self._left = time.monotonic(), self._left - 1

    def begin_step(self) -> None:
        if self._left:
            return
        now = time.monotonic()
        if self._orders is None:
            self._orders = Client(self._address)
            self._orders.send((os.getpid(), self._first_line, self._set_up, now))
        else:
            self._orders.send((now - self._began, now - self._ended))
        while (order := self._orders.recv()) == "copy":
            self._orders.send(self._copy())
        self._left, self._began = order, time.monotonic()

    def _copy(self) -> float:
        """The seconds for a copy of the rank's share into touched memory, which all ranks make at once."""
        source, target = self._buffers = self._buffers or tuple(torch.ones(self._share // 4) for _ in range(2))
        dist.barrier()
        began = time.monotonic()
        target.copy_(source)
        return time.monotonic() - began


def opaque(function: Callable[[], None]) -> Callable[[], object]:
    """The function, with its variables hidden: coxless would carry them as the script's, and set them back."""
    return iter(function, NotImplemented).__next__


def train(workload: Workload, address: str, *, tracked: bool) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # else the time of a step changes as the moments decay
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    width, ranks = workload.width, dist.get_world_size()
    model = nn.Sequential(*(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(workload.depth)))
    base = [nn.Linear(1024, 1024, bias=False).requires_grad_(False) for _ in range(workload.frozen // 4)]
    model[0][0].base = nn.ModuleList(base) or None
    if workload.sharded:
        mesh = init_device_mesh("cpu", (ranks,))
        for part in (*base, *model, model):
            fully_shard(part, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    data = TensorDataset(torch.randn(ranks * workload.rows * (BATCHES if workload.loader else 1), width))
    loader = DataLoader(data, workload.rows, sampler=DistributedSampler(data))
    (fixed,) = next(iter(loader))
    pacer = Pacer(address, (workload.size + (workload.frozen << 20)) // ranks)
    begin_step, end_step = opaque(pacer.begin_step), opaque(pacer.end_step)

    def step(inputs: Tensor) -> None:
        begin_step()
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), inputs.sin()).backward()
        optimizer.step()
        if workload.clears:
            optimizer.zero_grad()
        end_step()

    pacer.set_up()
    loop = coxless.track(model, optimizer, loader if workload.loader else None).range if tracked else range
    for number in loop(1 << 30):
        if workload.loader:
            loader.sampler.set_epoch(number)
            for (batch,) in loader:
                step(batch)
        else:
            step(fixed)


if __name__ == "__main__":
    train(Workload(*json.loads(sys.argv[1])), sys.argv[3], tracked=sys.argv[2] == "tracked")

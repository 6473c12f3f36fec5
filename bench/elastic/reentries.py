"""A job with many faults: how long each re-entry takes, and what rank 0 holds after it."""

import gc
import os
import time
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import coxless
from bench.elastic.workloads import Stepped, opaque
from coxless.runtime import fault_injection
from coxless_traces.testkit import Fault, fail_at, reached

WIDTH = 257
"""Of the model's one large layer. No other tensor has its size."""


class Reentry(NamedTuple):
    """What a rank has measured of one call of the function."""

    until_called: float
    """Seconds from the last collective that the rank began in the previous call, to the first line of this one."""
    until_trained: float
    """To the first line within the training loop: with the script's set-up."""
    threads: int
    descriptors: int
    resident: int
    """Bytes."""
    models: int
    """How many live."""
    copies: int
    """Of the large weight's size: it, its gradient, the moments of the optimizer, and whatever coxless keeps."""


class _Layer(nn.Linear):  # type: ignore[misc]
    """By its class, the models can be counted."""


def failures(count: int) -> list[Fault]:
    """The first vote on each of so many steps fails."""
    return [fail_at(f"collective.vote#{2 * number + 2}", rank=1) for number in range(count)]


class _Meter:
    def __init__(self) -> None:
        self.measured: list[Reentry] = []
        self._last_collective = self._fault = self._called = 0.0

    def observe(self, event: str, iteration: object, details: object) -> None:
        if event == fault_injection.COLLECTIVE:
            self._last_collective = time.monotonic()
        elif event == "entered":
            self._fault, self._called = self._last_collective, time.monotonic()

    def in_loop(self) -> None:
        if fault := self._fault:
            self.measured.append(Reentry(self._called - fault, time.monotonic() - fault, *_held()))
            self._fault = 0.0


def train(steps: int) -> list[Reentry]:
    """What a rank does. Each step is the point `place.step@NUMBER`."""
    meter = _Meter()
    fault_injection.watching.append(meter.observe)
    coxless.elastic(_script)(steps, opaque(meter.in_loop))
    return meter.measured


def _script(steps: int, in_loop: Stepped) -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = DistributedDataParallel(_Layer(WIDTH, WIDTH))
    optimizer = torch.optim.AdamW(model.parameters())
    data = TensorDataset(torch.randn(steps * dist.get_world_size(), WIDTH))
    loader = DataLoader(data, sampler=DistributedSampler(data))
    coxless.track(model, optimizer, loader)
    for step, (batch,) in enumerate(loader):
        in_loop()
        reached("step", step)
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()


def _held() -> tuple[int, int, int, int, int]:
    objects = gc.get_objects()
    tensors = [each for each in objects if type(each) in (torch.Tensor, nn.Parameter)]
    return (
        len(os.listdir("/proc/self/task")),
        len(os.listdir("/proc/self/fd")),
        int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE"),
        sum(type(each) is _Layer for each in objects),
        len({each.data_ptr() for each in tensors if each.numel() == WIDTH**2}),
    )

"""Trains on the imitated GPU, with CUDA's rules for page-locked memory. It locks no more than LIMIT pieces."""

import os
import threading
import time

import torch
from strike import strike, track
from torch import nn

from coxless._internal.trees.digests import weights_digest
from coxless.savepoints import frozen
from coxless.tracking.client import devices
from coxless_traces.testkit.gpu.device import DeviceTensor, gpu, selected_device

devices.PIECE, frozen.SMALLEST_BASE = 48 << 10, 1
device, clock, copy = gpu(), time.perf_counter, torch.Tensor.copy_


class Runtime:
    """Each lock takes an hour on its thread's clock. An asynchronous copy arrives at the next synchronization."""

    def __init__(self):
        self.locked, self.pending, self.own = {}, [], threading.local()

    def cudaHostRegister(self, address, size, flags):
        assert selected_device() == device
        if size > devices.PIECE or len(self.locked) >= int(os.environ.get("LIMIT", 1000)):
            return 2
        self.locked[address] = address + size
        self.own.hours = getattr(self.own, "hours", 0) + 1
        print(f"locked by {threading.current_thread().name}\n", end="")
        return 0

    def cudaHostUnregister(self, address):
        del self.locked[address]

    def copy(self, target, source, non_blocking=False):
        ends = [end for start, end in list(self.locked.items()) if start <= target.data_ptr() < end]
        if not (ends and isinstance(source, DeviceTensor)):
            return copy(target, source)
        assert target.data_ptr() + target.nbytes <= ends[0], "CUDA error: invalid argument"
        assert non_blocking
        self.pending.append((target, source))
        return target

    def synchronize(self, device):
        while self.pending:
            copy(*self.pending.pop())


def install(runtime):
    torch.fakegpu.cudart, torch.fakegpu.synchronize = lambda: runtime, runtime.synchronize
    torch.Tensor.copy_ = lambda *arguments, **named: runtime.copy(*arguments, **named)
    time.perf_counter = lambda: clock() + 3600 * getattr(runtime.own, "hours", 0)


install(Runtime())
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 4096).requires_grad_(False), nn.Linear(4096, 9)).to(device)
model.register_buffer("gaps", torch.randn(200, 200).to(device)[:, ::2])
optimizer = torch.optim.Adam(model[1].parameters(), foreach=False)
for step in track(model, optimizer).range(8):
    strike(step)
    model(torch.ones(2, 8).to(device)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    model.gaps.mul_(0.9)
print("result", weights_digest([each.cpu() for each in model.state_dict().values()]))

"""A DDP script whose checkpoints share a frozen base. Most of the base is zero, so that it compresses."""

import coxless

# isort: split
import os
import signal

import torch
import torch.distributed as dist
from common import BATCH, EPOCHS, Model, X, finish, optimizer_of
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
module = Model(batch_norm=False)
module.base = torch.nn.Parameter(torch.zeros(3, 3 << 20), requires_grad=False)
module.base[:, -3:] = torch.rand(3, 3)
model = DistributedDataParallel(module)
optimizer, scheduler = optimizer_of(model)
loader = DataLoader(X, BATCH, sampler=DistributedSampler(X))
for epoch in coxless.track(model, optimizer, scheduler, loader).range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for x in loader:
        if "PAUSE" in os.environ and optimizer.state[module.last.bias]["step"] == 6:
            signal.pause()
        optimizer.zero_grad()
        model(x @ module.base[:, -3:]).backward()
        optimizer.step()
    scheduler.step()
finish(module.state_dict() | {"base": module.base[:, -3:]})
dist.destroy_process_group()

"""A training whose result does not depend on the number of ranks. It is slow until the file `hurry` exists.

BATCH fixes each rank's batch size, and with it the result for each number of ranks.
BROKEN names the place at which the ranks of a machine raise an error, as with a faulty device.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from strike import finish, strike, track
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def place(name):
    strike(name)
    if os.environ.get("BROKEN") == str(name):
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")


place("top")
dist.init_process_group("gloo")
dist.barrier()
place("set-up")
assert dist.get_world_size() >= int(os.environ.get("LEAST", 1)), "the mesh needs more ranks"
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
x = torch.randn(600, 64)
data = TensorDataset(x, x[:, :3].sin())
loader = DataLoader(data, int(os.environ.get("BATCH", 12 // dist.get_world_size())), sampler=DistributedSampler(data))
model = nn.Sequential(nn.Linear(64, 67), nn.Tanh(), nn.Linear(67, 3))
if os.environ.get("LAYOUT") == "fsdp":
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, 3 * len(loader))

state = track(model, optimizer, scheduler, loader)
for epoch in state.range(3):
    loader.sampler.set_epoch(epoch)
    for inputs, targets in loader:
        place(scheduler.last_epoch)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
        print("step", scheduler.last_epoch, "of", dist.get_world_size(), flush=True)
        if "FOLDER" in os.environ and not Path(os.environ["FOLDER"], "hurry").exists():
            time.sleep(0.3)
finish(model, loss=nn.functional.mse_loss(model(x), x[:, :3].sin()).item())
dist.barrier()
dist.destroy_process_group()

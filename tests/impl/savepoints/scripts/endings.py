"""A DDP or SHARDED script with a frozen layer that ends as ENDING says, after LIMIT updates."""

import os
import sys
import time

import torch
import torch.distributed as dist
from strike import RANK, finish, strike, track
from torch import nn

from coxless.savepoints import frozen

frozen.SMALLEST_BASE = 1
dist.init_process_group("gloo")
torch.manual_seed(0)
bare = nn.Sequential(nn.Linear(128, 128).requires_grad_(False), nn.Dropout(0.2), nn.Linear(128, 64))
if is_sharded := "SHARDED" in os.environ:
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(bare, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = nn.parallel.DistributedDataParallel(bare)
optimizer = torch.optim.Adam(bare[2].parameters())


def end():
    strike("end")
    finish(model)
    weights = {key: each.full_tensor() if is_sharded else each for key, each in bare.state_dict().items()}
    dist.barrier()
    dist.destroy_process_group()
    if RANK == 0 and "FOLDER" in os.environ:
        time.sleep(float(os.environ.get("LATE", 0)))
        torch.save(weights, os.path.join(os.environ["FOLDER"], "final.pt"))


for step in track(model, optimizer).range(100):
    model(torch.full((2, 128), step / 16 + RANK)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("step", step + 1)
    if step + 1 == int(os.environ["LIMIT"]):
        if os.environ.get("ENDING") == "exit":
            end()
            sys.exit(int(os.environ.get("CODE", 0)))
        break
end()

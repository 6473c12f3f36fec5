"""An adapter on frozen layers, some of which CHANGE after all. LAYOUT is ddp or fsdp. It trains FOLDS times."""

import os

import torch
import torch.distributed as dist
from strike import RANK, finish, kill_in, strike, track
from torch import nn

from coxless.savepoints import frozen
from coxless.savepoints.rank.client import client

frozen.SMALLEST_BASE = 1
write_base = client.write_base
client.write_base = lambda *arguments: (print("copies the base"), write_base(*arguments))
kill_in(frozen, "write_at", "base")


def change(layers, step):
    """None of the writes moves a version counter."""
    layers[0].weight.data.lerp_(layers[1].weight.data, 0.1)
    if step == 4:
        layers[2].weight.numpy()[17, 3] += 1
    if step == 7 and RANK == 1:
        layers[3].weight.data[-1, -1] += 1


def train(fold):
    torch.manual_seed(fold)
    layers = nn.Sequential(*(nn.Linear(128, 128) for _ in range(8))).requires_grad_(False)
    bare = model = nn.Sequential(layers, nn.Linear(128, 2))
    if os.environ.get("LAYOUT") == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(bare[1].parameters())
    for step in track(model, optimizer).range(16):
        strike(100 * fold + step)
        model(torch.full((2, 128), step / 16)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if os.environ.get("CHANGE"):
            change(layers, step)
    return bare


dist.init_process_group("gloo")
finish(*[train(fold) for fold in range(int(os.environ.get("FOLDS", 1)))])
dist.barrier()

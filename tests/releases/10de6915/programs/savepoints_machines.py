"""FSDP2 with `track` on two machines, so each part of a checkpoint has other shards."""

import coxless

# isort: split
import torch.distributed as dist
from common import BATCH, EPOCHS, Model, X, finish, optimizer_of
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
model = Model(batch_norm=False)
for part in model.first, model.last, model:
    fully_shard(part, mesh=mesh)
optimizer, scheduler = optimizer_of(model)
loader = DataLoader(X, BATCH, sampler=DistributedSampler(X))
for epoch in coxless.track(model, optimizer, scheduler, loader).range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for x in loader:
        model(x).backward()
        optimizer.step()
        optimizer.zero_grad()
    scheduler.step()
finish({name: shard.full_tensor() for name, shard in model.state_dict().items()})
dist.destroy_process_group()

"""HSDP as it is written for torchrun. `scripts.py` ports it. The arguments are flags: see `flags` below."""

import os
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from coxless_traces.testkit import reached

flags = set(sys.argv[1:])
x = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))
data = TensorDataset(x, x.sum(dim=1, keepdim=True).sin())
GLOBAL_BATCH = 8


def build(mesh):
    """Two ranks hold 17 and 16 rows of the first layer, and one row and none of the last."""
    with torch.device("meta"):
        dropout = nn.Dropout(0.0 if "no-dropout" in flags else 0.2)
        model = nn.Sequential(nn.Linear(8, 33), nn.Tanh(), dropout, nn.Linear(33, 1))
    policy = MixedPrecisionPolicy(*(torch.bfloat16, torch.float32) if "bfloat16" in flags else ())
    for part in model[0], model[3], model:
        fully_shard(part, mesh=mesh["shard"] if "hook" in flags else mesh, mp_policy=policy)

    def average(gradient):
        dist.all_reduce(gradient, group=mesh.get_group("replicate"))
        gradient /= mesh.size(0)

    for part in (model[0], model[3]) if "hook" in flags else ():
        part.set_all_reduce_hook(average)
    model.to_empty(device="cpu")
    torch.manual_seed(mesh.get_local_rank("shard"))
    for parameter in model.parameters():
        nn.init.normal_(parameter.detach().to_local(), std=0.3)
    torch.manual_seed(100 + dist.get_rank())
    return model


def loss_of(model, inputs, targets):
    return nn.functional.mse_loss(model(inputs).float(), targets)


@torch.no_grad()
def evaluate(model, epoch):
    model.eval()
    loss = loss_of(model, *data[dist.get_rank() :: dist.get_world_size()])
    reached("evaluating", epoch)
    dist.all_reduce(loss)
    model.train()
    return loss.item() / dist.get_world_size()


def whole(model):
    return {name: each.full_tensor() for name, each in model.state_dict().items()}


def main():
    dist.init_process_group("gloo")
    size, shards = dist.get_world_size(), int(os.environ["LOCAL_WORLD_SIZE"])
    mesh = init_device_mesh("cpu", (size // shards, shards), mesh_dim_names=("replicate", "shard"))
    model = build(mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.7)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, GLOBAL_BATCH // size, sampler=sampler)
    losses = []
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for inputs, targets in loader:
            loss = loss_of(model, inputs, targets)
            reached("forward", scheduler.last_epoch)
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            reached("updated", scheduler.last_epoch)
            optimizer.zero_grad()
            scheduler.step()
        losses.append(evaluate(model, epoch))
        if losses[-1] == min(losses):
            dcp.save(model.state_dict(), checkpoint_id=f"epoch{epoch}")
            reached("saving", epoch)
    result = {"last": whole(model), "losses": losses}
    best = model.state_dict()
    dcp.load(best, checkpoint_id=f"epoch{losses.index(min(losses))}")
    model.load_state_dict(best)
    result["best"] = whole(model)
    reached("ending")
    if dist.get_rank() == 0:
        torch.save(result, "result.pt")
    dist.destroy_process_group()


main()

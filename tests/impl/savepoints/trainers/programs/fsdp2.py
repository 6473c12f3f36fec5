"""FSDP2 with one replica, as for torchrun: built on the meta device, and saved with torch's checkpoints."""

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import coxless
from coxless_traces.testkit import reached


def build(mesh):
    """Two ranks hold 17 and 16 rows of the first layer, and one row and none of the last."""
    with torch.device("meta"):
        model = nn.Sequential(nn.Linear(8, 33), nn.Tanh(), nn.Dropout(0.2), nn.Linear(33, 1))
    for part in model[0], model[3], model:
        fully_shard(part, mesh=mesh)
    model.to_empty(device="cpu")
    torch.manual_seed(dist.get_rank())
    for parameter in model.parameters():
        nn.init.normal_(parameter.detach().to_local(), std=0.3)
    return model


@torch.no_grad()
def evaluate(model, data):
    inputs, targets = data[dist.get_rank() :: dist.get_world_size()]
    dist.all_reduce(loss := nn.functional.mse_loss(model.eval()(inputs), targets))
    model.train()
    return loss.item()


def whole(model):
    return {name: each.full_tensor().tolist() for name, each in model.state_dict().items()}


def train(protected):
    dist.init_process_group("gloo")
    x = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))
    data = TensorDataset(x, x.sum(dim=1, keepdim=True).sin())
    model = build(init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.7)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    losses = []
    for epoch in coxless.track(model, optimizer, scheduler, loader).range(3) if protected else range(3):
        loader.sampler.set_epoch(epoch)
        for inputs, targets in loader:
            nn.functional.mse_loss(model(inputs), targets).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            reached("step", scheduler.last_epoch)
        losses.append(evaluate(model, data))
        if losses[-1] == min(losses):
            dcp.save(model.state_dict(), checkpoint_id=f"epoch{epoch}")
    reached("end")
    result, best = {"last": whole(model), "losses": losses}, model.state_dict()
    dcp.load(best, checkpoint_id=f"epoch{losses.index(min(losses))}")
    model.load_state_dict(best)
    return result | {"best": whole(model)}

"""Two trainings with all kinds of state. SHARDS makes the model HSDP, and NOISE=0 makes any world size alike.

Release 0.3.0 has run this with `@coxless.elastic(every=2, keep=99)` on `warm_up` and `main`, and a process group in
each: `ddp3` with 3 ranks, and `hsdp4` on 2 launchers with --sharded, SHARDS=2 and NOISE=0. Each archive has two of its
checkpoints, and the results that it printed.
"""

import os
import random

import coxless

# isort: split
import torch
import torch.distributed as dist
import torchmetrics
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

X = torch.linspace(-9, 9, 3 * 48).reshape(48, 3).sin()
SHARDS, NOISE = int(os.environ.get("SHARDS", "0")), float(os.environ.get("NOISE", "1"))


class Model(nn.Module):
    def __init__(self, rank: int) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(3, 5), nn.Linear(5, 3)
        self.register_buffer("constant", torch.ones(20_000))
        self.register_buffer("own_constant", torch.full((20_000,), NOISE * rank))
        self.register_buffer("counts", torch.zeros(20_000))
        self.register_buffer("seen", torch.zeros(()))
        self.register_buffer("unset", None)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.counts[:2] += 1
        self.seen += NOISE * x.sum()
        noise = NOISE * (torch.rand(len(x), 5) + random.random() + self.own_constant[0] + self.seen / 100)
        return (self.last((self.first(x) + noise).tanh()) * self.constant[0] - x).square().mean() + self.counts[0] / 100


class Table:
    """Its state is above 1 MiB, which the release kept once for all ranks."""

    def __init__(self) -> None:
        self.rows = torch.zeros(300_000)

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"rows": self.rows}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.rows = state["rows"].clone()


def train(name: str, epochs: int, offset: float) -> float:
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = plain = Model(rank)
    torch.manual_seed(rank)
    random.seed(rank)
    if SHARDS:
        mesh = init_device_mesh("cpu", (size // SHARDS, SHARDS), mesh_dim_names=("replicate", "shard"))
        fully_shard(model, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(plain, broadcast_buffers=False)
        model.register_comm_hook(None, default_hooks.allreduce_hook)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = DataLoader(X, 12 // size, sampler=DistributedSampler(X))
    metric, table, generator = torchmetrics.SumMetric(), Table(), torch.Generator().manual_seed(rank)
    state = coxless.track(model, optimizer, scheduler, loader, metric, table, generator, steps=0)
    history, total, average = [], torch.zeros(400), 0.0
    for epoch in state.range(epochs):
        loader.sampler.set_epoch(epoch)
        for x in loader:
            optimizer.zero_grad(set_to_none=False)
            loss = model(x + offset + NOISE * torch.rand((), generator=generator))
            loss.backward()
            optimizer.step()
            metric.update(x.sum())
            table.rows[state.steps] = state.steps
            total[epoch] += loss.item()
            average = 0.9 * average + loss.item()
            state.steps += 1
            print("step", name, state.steps, flush=True)
        scheduler.step()
        history.append(average)
    weights = [each.full_tensor() if SHARDS else each for each in model.parameters()]
    common = [torch.cat([each.flatten() for each in weights]), metric.compute(), table.rows.sum(), plain.counts.sum()]
    print("common", name, rank, [each.tolist() for each in common], flush=True)
    print("own", name, rank, [history, total.sum().item(), plain.seen.item()], flush=True)
    return weights[0].sum().item()


def warm_up() -> float:
    return train("first", 1, 0.0)


def main(offset: float) -> None:
    train("second", 3, offset)


dist.init_process_group("gloo")
main(warm_up() / 10)
dist.destroy_process_group()

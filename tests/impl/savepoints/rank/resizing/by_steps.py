"""A training by steps at module level. One optimizer accumulates across savepoints, and one has sparse state."""

import argparse
import functools
import itertools
import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

sys.path.insert(0, str(Path(__file__).parents[2] / "scripts"))
from strike import _kept, strike, track


def endless(loader):
    for epoch in itertools.count():
        loader.sampler.set_epoch(epoch)
        yield from loader


def decay(step, *, steps):
    return 1 - step / (steps + 1)


dist.init_process_group("gloo")
_kept.append(dist.group.WORLD)
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
dataset = TensorDataset(torch.randn(46, 4), torch.randint(3, (46,)))
loader, held_out = DataLoader(dataset, 5, sampler=DistributedSampler(dataset)), DataLoader(dataset, 7)
fast, slow, table = model = nn.ModuleList([nn.Linear(4, 3), nn.Linear(4, 3), nn.Embedding(3, 3, sparse=True)])
optimizers = [torch.optim.SGD(each.parameters(), 0.1, 0.9) for each in model]
options = argparse.Namespace()
options.steps = 3 * len(loader)
warmup = options.steps // 2
schedulers = [
    LambdaLR(optimizers[0], lambda step: min(1, (step + 1) / warmup)),
    LambdaLR(optimizers[2], functools.partial(decay, steps=3 * len(loader))),
]
by_rank = torch.zeros(dist.get_world_size())

state = track(model, optimizers, schedulers, loader, held_out)
batches = endless(loader)
for step in state.range(options.steps):
    strike(step)
    x, labels = next(batches)
    nn.functional.cross_entropy(fast(x) + slow(x), labels).backward()
    for optimizer in optimizers[: 2 if step % 5 == 4 else 1]:
        for each in optimizer.param_groups[0]["params"]:
            dist.all_reduce(each.grad.div_(len(by_rank)))
        optimizer.step()
        optimizer.zero_grad()
    (table.weight.grad,) = torch.autograd.grad(table(torch.tensor([step % 3])).square().sum(), table.weight)
    for each in optimizers[2], *schedulers:
        each.step()
    by_rank.fill_(step)
    print("step", step, len(list(held_out)) if dist.get_rank() == 0 else "")

print("result", json.dumps(nn.utils.parameters_to_vector(model.parameters()).tolist()))
dist.barrier()
dist.destroy_process_group()

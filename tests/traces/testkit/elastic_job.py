"""A small DDP script, with and without coxless.elastic, for the ranks of the tests of the testkit."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import coxless
from coxless_traces.testkit import reached

STEPS = 4


def script(*, tracked=False):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(nn.Linear(9, 9), nn.BatchNorm1d(9), nn.Linear(9, 1)))
    optimizer = torch.optim.AdamW(model.parameters())
    for step in coxless.track(model, optimizer).range(STEPS) if tracked else range(STEPS):
        x = torch.randn(8, 9, generator=torch.Generator().manual_seed(10 * step + dist.get_rank()))
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        reached("stepped", step)
        dist.barrier()
    return {name: each.tolist() for name, each in model.state_dict().items()}


def weights():
    return coxless.elastic(max_attempts=100)(script)(tracked=True)


def place():
    return [os.environ[name] for name in ("RANK", "LOCAL_RANK", "COXLESS_STORE")]


def has_imported():
    return "tabnanny" in sys.modules


def train():
    return weights(), os.environ["TORCHELASTIC_RESTART_COUNT"]


def surroundings():
    dist.init_process_group("gloo")
    dist.all_reduce(total := torch.tensor(dist.get_rank() + 1))
    return int(total), [name for name in os.environ if name.startswith("COXLESS")], os.getcwd()

"""A plain training script: `python script.py DDP|coxless STEPS FILE`. Rank 0 writes the time of each step to FILE."""

import itertools
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

SAMPLES = 16
"""In the batch of each rank."""
SMALLEST = 92, 3
"""Width and depth of the model with 26 thousand parameters."""


def chain(width: int, depth: int, *, batch_norm: bool) -> nn.Module:
    """Square layers, one after the other."""
    parts: list[nn.Module] = []
    for _ in range(depth):
        parts += [nn.Linear(width, width), *([nn.BatchNorm1d(width)] if batch_norm else []), nn.ReLU()]
    return nn.Sequential(*parts)


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    """The cheapest one, which hides the least. With a rate above 0, the deepest model would soon be all NaN."""
    return torch.optim.SGD(model.parameters(), lr=0.0)


def batch_of(model: nn.Module, rank: int) -> Tensor:
    return torch.randn(SAMPLES, next(model.parameters()).shape[1], generator=torch.Generator().manual_seed(rank))


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    result: Tensor = model(batch).square().mean()
    return result


def main(method: str, steps: int, file: Path) -> None:
    torch.manual_seed(0)
    rank, model = int(os.environ["RANK"]), chain(*SMALLEST, batch_norm=False)
    optimizer, batch, begins = optimizer_of(model), batch_of(model, rank), []
    if method == "DDP":
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
        for _ in range(steps):
            begins.append(time.perf_counter())
            optimizer.zero_grad()
            loss(model, batch).backward()
            optimizer.step()
        dist.barrier()
        del model  # else it frees the group at the exit, which can abort the process
        dist.destroy_process_group()
    else:
        import coxless
        from coxless.training import DataParallel

        with coxless.join_from_env() as crew:
            for _ in DataParallel(crew, model, optimizer).steps(steps):
                begins.append(time.perf_counter())
                loss(model, batch).backward()
    if rank == 0:
        file.write_text(json.dumps([end - begin for begin, end in itertools.pairwise(begins)]))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))

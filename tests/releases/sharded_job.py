"""Sharded replicas, whose checkpoints are stored: `coxless run --sharded sharded_job.py UPDATES`."""

import sys

import coxless.hosts
from coxless.training import DataParallel

# isort: split
import torch
from torch.distributed.fsdp import fully_shard

X = torch.linspace(-1, 1, 96).reshape(32, 3).sin()


def build():
    """On two ranks the first layer has uneven shards, and the last has an empty one."""
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(3, 5), torch.nn.Tanh(), torch.nn.Linear(5, 1))


def optimizer_of(model):
    optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)


def batch(position):
    return torch.arange(position, position + 24, 3) % len(X)


def backward(model, rows):
    torch.nn.functional.mse_loss(model(X[rows]), X[rows].sum(1, keepdim=True)).backward()


def main(updates):
    with coxless.hosts.join_from_env() as crew:
        model = fully_shard(build(), mesh=crew.device_mesh("cpu"))
        trainer = DataParallel(crew, model, *optimizer_of(model), checkpoint="checkpoints", keep=1)
        kept = trainer.keep(positions=[])
        made = []
        for step in trainer.steps(updates):
            backward(model, step.shard(batch(step.position)))
            kept.positions.append(step.position)
            made.append(step.position)
        weights = {name: shard.full_tensor() for name, shard in model.state_dict().items()}
        if crew.rank == 0:
            torch.save({"weights": weights, "kept": kept.positions, "made": made}, "final.pt")


if __name__ == "__main__":
    main(int(sys.argv[1]))

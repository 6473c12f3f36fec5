"""The training job whose files are stored. It uses only what every release has, so `capture.py` runs it on each."""

import inspect
import os
import sys

import coxless
from coxless.training import DataParallel, batch_at

# isort: split
import torch

UPDATES = 6
X = torch.linspace(-1, 1, 96).reshape(32, 3).sin()


def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(3, 4, bias=False), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)


def batch(position):
    return batch_at(position, samples=len(X), batch_size=8)


def backward(model, rows):
    torch.nn.functional.mse_loss(model(X[rows]), X[rows].sum(1, keepdim=True)).backward()


def main(folder):
    if (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]) == ("1", "0"):
        os.environ["COXLESS_FAULT"] = "arrive@3"
    saves = "checkpoint" in inspect.signature(DataParallel).parameters
    with coxless.join_from_env(min_ranks=2) as crew:
        trainer = DataParallel(crew, *build(), **({"checkpoint": f"{folder}/checkpoints", "keep": 1} if saves else {}))
        for step in trainer.steps(UPDATES):
            backward(trainer.model, step.shard(batch(step.position)))
        if crew.rank == 0:
            torch.save(trainer.state_dict(), f"{folder}/state_dict.pt")


if __name__ == "__main__":
    main(sys.argv[1])

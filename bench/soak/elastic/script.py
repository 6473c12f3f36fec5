"""A DDP script with dropout, batch norm, Adam, a schedule and a shuffling loader. It logs a digest before each step.

With the argument "plain" it runs without coxless. With "large", coxless treats the tiny model as it does a large one:
it is copied only before the optimizer's step, and transferred in pieces, in place and within the entry.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import coxless  # before torch
from coxless.training.elastic.driver import committed
from coxless.training.elastic.tracked.parts import weights
from coxless.training.state.delta import base, pieces

# isort: split
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from bench.soak import orders
from bench.soak.elastic.checks import BATCHES, EVERY, RANKS

FOLDER, MODE = Path(sys.argv[1]), sys.argv[2]
PLAIN = MODE == "plain"
STEP_TIME = 0.0 if PLAIN else 0.04
LOG = os.open(FOLDER / ("plain.jsonl" if PLAIN else "steps.jsonl"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


def log(event: str, **details: object) -> None:
    line = {"t": time.monotonic(), "event": event, "rank": int(os.environ["RANK"]), **details}
    os.write(LOG, json.dumps(line).encode() + b"\n")


def digest(model: nn.Module, *more: object) -> str:
    values = [each.tolist() for each in model.state_dict().values()]
    return hashlib.sha256(repr((values, more)).encode()).hexdigest()[:16]


def train() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    x = torch.randn(RANKS * BATCHES * 4, 8)
    dataset = TensorDataset(x, x.sum(1, keepdim=True).sin())
    layers = nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Tanh(), nn.Dropout(0.2), nn.Linear(16, 1)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    loader = DataLoader(dataset, 4, sampler=DistributedSampler(dataset))
    torch.manual_seed(1 + dist.get_rank())
    epochs = range if PLAIN else coxless.track(model, optimizer, scheduler, loader).range
    order, stop, total = FOLDER / f"order{dist.get_rank()}", FOLDER / "stop", 0.0
    for epoch in epochs(1 << 30):
        loader.sampler.set_epoch(epoch)
        for number, (inputs, targets) in enumerate(loader):
            log("step", step=epoch * BATCHES + number, digest=digest(model, inputs.tolist(), total))
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(inputs), targets)
            total += loss.item()
            time.sleep(STEP_TIME)
            if not PLAIN:
                orders.obey(order, lambda kind, seconds: log(kind, seconds=seconds))
            loss.backward()
            optimizer.step()
        scheduler.step()
        if stop.exists() and epoch >= int(stop.read_text()):
            break
    log("finished", step=-1, digest=digest(model, total))
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    if MODE == "large":
        committed.LARGE = weights.SMALL = base.STAGED_BYTES = 0
        pieces.PIECE_BYTES = 256
    (train if PLAIN else coxless.elastic(every=EVERY, compare_every=5)(train))()

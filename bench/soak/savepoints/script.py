"""A DDP script with dropout, batch norm, Adam, a schedule, a shuffling loader, and a second loop after the first.

It logs a digest before each step, and the phase that it enters. Its arguments are a folder, and "plain" (without
coxless) or "tracked".
"""

import hashlib
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import coxless  # before torch
from coxless.savepoints import slots

# isort: split
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from bench.soak import orders
from bench.soak.savepoints.checks import BATCHES, PHASE, RANKS

FOLDER, PLAIN = Path(sys.argv[1]), sys.argv[2] == "plain"
STEP_TIME = 0.0 if PLAIN else 0.01
LOG = os.open(FOLDER / ("plain.jsonl" if PLAIN else "steps.jsonl"), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
GROUPS: list[object] = []
"""They outlive the DDP, which can deadlock with Gloo's threads if it is their last owner."""
START = "SOAK_START"
"""This variable of the environment names the present start. coxless would carry a variable of the script."""


def log(event: str, **details: object) -> None:
    line = {"t": time.monotonic(), "time": time.time(), "event": event, "rank": int(os.environ["RANK"])}
    os.write(
        LOG, json.dumps(line | {"pid": os.getpid(), "start": float(os.environ[START]), **details}).encode() + b"\n"
    )


def digest(model: nn.Module, *more: object) -> str:
    values = b"".join(each.numpy().tobytes() for each in model.state_dict().values())
    return hashlib.sha256(values + repr(more).encode()).hexdigest()[:16]


def after(name: str, action: Callable[[], object]) -> None:
    """Add to a function of `slots`."""
    original = getattr(slots, name)

    def extended(*arguments: Any) -> Any:
        result = original(*arguments)
        action()
        return result

    setattr(slots, name, extended)


def train() -> None:
    entered = torch.tensor(time.time(), dtype=torch.float64)
    dist.init_process_group("gloo")
    dist.all_reduce(entered, dist.ReduceOp.MAX)
    os.environ[START] = repr(entered.item())
    torch.manual_seed(0)
    x = torch.randn(RANKS * BATCHES * 4, 64)
    dataset = TensorDataset(x, x.sin())
    # The two weights are large enough to be kept once for all ranks.
    layers = nn.Linear(64, 128), nn.BatchNorm1d(128), nn.Tanh(), nn.Dropout(0.2), nn.Linear(128, 64)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    loader = DataLoader(dataset, 4, sampler=DistributedSampler(dataset))
    torch.manual_seed(1 + dist.get_rank())
    order, stop = FOLDER / f"order{dist.get_rank()}", FOLDER / "stop"

    def update(inputs: Tensor, targets: Tensor, step: int, total: float) -> float:
        log("step", step=step, digest=digest(model, inputs.tolist(), total))
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(inputs), targets)
        time.sleep(STEP_TIME)
        if not PLAIN:
            orders.obey(order, lambda kind, seconds: log(kind, seconds=seconds))
        loss.backward()
        optimizer.step()
        log("stepped", steps=step + 1)
        return total + float(loss.item())

    log("track")
    loop = range if PLAIN else coxless.track(model, optimizer, scheduler, loader).range
    log("tracked")
    step, total = 0, 0.0
    for epoch in loop(1 << 30):
        loader.sampler.set_epoch(epoch)
        for inputs, targets in loader:
            step, total = step + 1, update(inputs, targets, step, total)
        scheduler.step()
        if stop.exists() and epoch >= int(stop.read_text()):
            break
    for _ in loop(3):  # unlike the first, it runs to its end
        step, total = step + 1, update(x[:4], x[:4].sin(), step, total)
    log("end", step=step)
    time.sleep(PHASE["end"])
    log("finished", step=-1, digest=digest(model, total))
    GROUPS.append(dist.group.WORLD)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.set_num_threads(1)
    after("void", lambda: log("writing"))
    after("view", lambda: time.sleep(PHASE["writing"] / 20))  # for each of about 20 tensors, so that a kill can tear it
    after("seal", lambda: log("written"))
    train()

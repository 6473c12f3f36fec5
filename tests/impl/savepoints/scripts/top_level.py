"""A script without any function around its loops, whose variables are globals."""

import collections
import copy
import random

import numpy as np
import torch
from strike import finish, strike, track
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(0)
random.seed(0)
with open(__file__) as source:
    scale = len(source.name) * 0.0 + 1.0
x = torch.randn(24, 4)
loader = DataLoader(TensorDataset(x, x.sum(1, keepdim=True)), 8, shuffle=True)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 1))
table = nn.Embedding(5, 4, sparse=True)
optimizer = torch.optim.SGD([*model.parameters()], lr=0.02, momentum=0.9)
never_zeroed = torch.optim.SGD(table.parameters(), lr=0.001, momentum=0.5)
calls, noise, rng = 0, 0.1, np.random.default_rng(0)
losses, counts, best, best_model = collections.deque(maxlen=4), [0] * 20_000, float("inf"), None


class Meter:
    total = 0.0


def noisy(inputs):
    """It reads a variable that the loop assigns, and assigns one itself."""
    global calls
    calls += 1
    return inputs + noise * rng.normal() + table(torch.tensor([calls % 5]))


meter = Meter()
state = track(model, table, optimizer, never_zeroed, loader)
step = 0
for epoch in state.range(7):
    model[1].p = 0.1 * random.random()
    for number, (inputs, targets) in enumerate(loader):
        strike(step)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(noisy(inputs)), targets) * scale
        loss.backward()
        optimizer.step()
        never_zeroed.step()
        losses.append(loss.item())
        meter.total += number * loss.item()
        counts[step * 7] += step > 12
        noise *= 0.9
        step += 1
    strike(f"tail{epoch}")
    if (mean := sum(each * scale for each in losses) / len(losses)) < best:
        best, best_model = mean, copy.deepcopy(model.state_dict())
        best_table = copy.deepcopy(table)
    scale *= 0.99 + 1e-3 * sum(each.grad.norm().item() for each in model.parameters() if each.grad is not None)
strike("end")
model.load_state_dict(best_model)
finish(
    model, table, best_table, best=best, total=meter.total, calls=calls, counts=sum(counts), last=(epoch, loss.item())
)

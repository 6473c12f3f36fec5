"""Variables that change without a new version: in an inner loop, in an outer one, and in one that is over."""

import zlib

import numpy as np
import torch
from strike import finish, strike, track
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def train(average, decayed, done):
    for (rows,) in loader:
        strike(done)
        optimizer.zero_grad()
        nn.functional.mse_loss(model(data[rows]), data[rows].sin()).backward()
        optimizer.step()
        for mean, own in zip(average, model.parameters(), strict=True):
            mean.data.mul_(0.9).add_(own.data, alpha=0.1)
        decayed *= 0.99
        done += 1
    return done


def first_phase():
    """The second phase cannot reach what this one changes."""
    average, decayed = [each.detach().clone() for each in model.parameters()], np.ones(150_000)
    yearly, free, done, late = torch.zeros(2000), nn.Parameter(torch.ones(500)), 0, None
    with torch.inference_mode():
        inferred = torch.zeros(300_000)
    for epoch in state.range(5):
        done = train(average, decayed, done)
        yearly.numpy()[epoch] += done
        free.data = free.data * 0.5
        late = torch.zeros(1000) if late is None else late
        late.data += model.bias.sum().item()
        with torch.inference_mode():
            inferred[epoch] += done
    return [*average, torch.from_numpy(decayed), yearly, free, late, inferred]


def second_phase():
    for step in state.range(15, 20):
        strike(step)
        optimizer.zero_grad()
        model(data[step]).sum().backward()
        optimizer.step()


torch.manual_seed(0)
data = torch.randn(40_000, 64)
loader = DataLoader(TensorDataset(torch.arange(24)), 8, shuffle=True)
model = nn.Linear(64, 64)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
state = track(model, optimizer, loader)
changed = first_phase()
second_phase()
strike("end")
finish(model, changed=[zlib.crc32(each.detach().numpy().tobytes()) for each in changed])

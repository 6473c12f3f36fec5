"""Trains on the imitated GPU, and prints the steps in which coxless has waited for it."""

import torch
from strike import strike, track
from torch import nn

from coxless_traces.testkit.gpu.device import blocking_copies, gpu

device = gpu()
torch.fakegpu.get_rng_state = lambda device: torch.get_rng_state()
torch.fakegpu.set_rng_state = lambda state, device: torch.set_rng_state(state)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)).to(device)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01, foreach=False)
inputs = torch.randn(16, 8).to(device)
state = track(model, optimizer, total=torch.zeros((), device=device))
with blocking_copies() as copies:
    for step in state.range(20):
        if len(copies):
            print("step", step)
        strike(step)
        optimizer.zero_grad()
        loss = model(inputs).square().mean()
        loss.backward()
        optimizer.step()
        state.total += loss.detach()
        copies.clear()
print(
    "result",
    state.total.item(),
    [each["exp_avg"].device.type for each in optimizer.state.values()],
    state.total.device.type,
)

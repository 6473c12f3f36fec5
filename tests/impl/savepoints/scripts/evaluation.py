"""Epochs with an evaluation, whose loader keeps random state between its passes."""

import os

import torch
from strike import finish, strike, track
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

OPTIONS = {
    "persistent workers": {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"},
    "a generator of its own": {"shuffle": True, "generator": torch.Generator().manual_seed(1)},
    "nothing": {"shuffle": True},
}
torch.manual_seed(0)
data = TensorDataset(torch.randn(24, 4))
loader, held_out = DataLoader(data, 8, shuffle=True), DataLoader(data, 8, **OPTIONS[os.environ["KEEPS"]])
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.3), nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
scores = []
for epoch in track(model, optimizer, loader, held_out if os.environ.get("TRACKED") else None).range(4):
    for number, (inputs,) in enumerate(loader):
        strike(3 * epoch + number)
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        if not os.environ.get("NO_STEP"):
            optimizer.step()
    for (inputs,) in held_out:
        scores.append(model(inputs).sum().item())
finish(model, scores=scores)

"""An ordinary DDP script, with three lines for coxless: coxless run --ranks 2 examples/quickstart.py."""

import os
import time

import coxless  # added

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
print("this is process", os.getpid())
torch.manual_seed(0)
x = torch.randn(400, 8)
dataset = TensorDataset(x, x.sum(1, keepdim=True))
loader = DataLoader(dataset, 20, sampler=DistributedSampler(dataset))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

state = coxless.track(model, optimizer, loader)  # added
for epoch in state.range(10):  # was: range(10)
    loader.sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        optimizer.step()
        time.sleep(0.2)  # leaves you time to kill a rank
    if dist.get_rank() == 0:
        print(f"epoch {epoch}: loss {loss.item()}")
dist.destroy_process_group()

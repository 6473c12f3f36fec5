"""A DDP script with `track` and no decorator, with a named value and a loop variable that differ by rank."""

import coxless

# isort: split
import torch.distributed as dist
from common import BATCH, EPOCHS, Model, X, finish, optimizer_of
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
model = DistributedDataParallel(Model())
optimizer, scheduler = optimizer_of(model)
loader = DataLoader(X, BATCH, sampler=DistributedSampler(X))
state = coxless.track(model, optimizer, scheduler, loader, worst=0.0)
total = 0.0
for epoch in state.range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    for x in loader:
        optimizer.zero_grad()
        loss = model(x)
        loss.backward()
        optimizer.step()
        total += loss.item()
        state.worst = max(state.worst, loss.item())
    scheduler.step()
finish(model.module.state_dict(), total=total, worst=state.worst)
dist.destroy_process_group()

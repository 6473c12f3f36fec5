"""A DDP script under `--state explicit`, with a named number, a named list and numbered batches."""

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
history = []
state = coxless.track(model, optimizer, scheduler, loader, history=history, total=0.0)
for epoch in state.range(EPOCHS):
    loader.sampler.set_epoch(epoch)
    state.total = 0.0
    for number, x in state.enumerate(loader):
        optimizer.zero_grad()
        loss = model(x)
        loss.backward()
        optimizer.step()
        state.total += (number + 1) * loss.item()
    history.append(state.total)
    scheduler.step()
finish(model.module.state_dict(), **{f"epoch {number}": total for number, total in enumerate(history)})
dist.destroy_process_group()

"""A DDP script that is ported to `coxless.distributed`, with a sum over the ranks."""

import coxless.distributed as dist

# isort: split
from common import BATCH, Model, X, finish, optimizer_of

# This front end saves at every 50th position. With these sizes that is within an epoch.
EPOCHS, DATA = 14, X[:24]

dist.init_process_group("gloo")
sampler = dist.DistributedSampler(DATA)
loader = dist.TrainingLoader(DATA, 2 * BATCH, sampler=sampler)
net = Model()
optimizer, scheduler = optimizer_of(net)
model = dist.DistributedDataParallel(net, optimizer, scheduler)
kept = model.keep(total=0.0)
for epoch in model.epochs(0, EPOCHS, loader):
    sampler.set_epoch(epoch)
    for x in loader:
        loss = model(x)
        loss.backward()
        total = loss.detach().clone()
        dist.all_reduce(total)
        kept.total += total.item()
        model.step()
        optimizer.zero_grad()
    scheduler.step()
finish(net.state_dict(), total=kept.total)
dist.destroy_process_group()

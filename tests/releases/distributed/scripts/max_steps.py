"""Stops in the middle of an epoch, under a progress bar that outlives the loop, and never destroys the group."""

import io

import coxless.distributed as dist
import torch
from torch import nn
from tqdm import tqdm

from tests.releases.distributed.scripts.task import BATCH, datasets, network, save

dist.init_process_group()
train, _, test = datasets()
loader = dist.TrainingLoader(train, BATCH, sampler=dist.DistributedSampler(train))
net = network()
optimizer = torch.optim.AdamW(net.parameters(), lr=0.03)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 7)
model = dist.DistributedDataParallel(net, optimizer, scheduler)
kept = model.keep(steps=0)

bar = tqdm(model.epochs(0, 10, loader), file=io.StringIO())
for epoch in bar:
    loader.sampler.set_epoch(epoch)
    for x, y in loader:
        nn.functional.cross_entropy(model(x), y).backward()
        kept.steps += model.step()
        scheduler.step()
        if kept.steps == 7:
            break
    if kept.steps == 7:
        break

model.eval()
x, y = test[list(dist.DistributedSampler(test, shuffle=False))]
right = (model(x).argmax(1) == y).sum()
dist.all_reduce(right)
if dist.get_rank() == 0:
    save({"model": net.state_dict(), "scheduler": scheduler.state_dict(), "right": right}, "final.pt")

"""A DDP script with early stopping, in which each rank evaluates its shard and rank 0 saves."""

import copy
import math
from contextlib import nullcontext

import coxless.distributed as dist
import torch
from torch import nn
from torch.utils.data import DataLoader

from tests.releases.distributed.scripts.task import BATCH, datasets, log, network, save


def mean_loss(dataset):
    model.eval()
    sums = torch.zeros(2, dtype=torch.float64)
    with torch.no_grad():
        for x, y in DataLoader(dataset, 6, sampler=dist.DistributedSampler(dataset, shuffle=False)):
            sums += torch.tensor([nn.functional.cross_entropy(model(x), y, reduction="sum"), len(x)])
    dist.all_reduce(sums)
    return float(sums[0] / sums[1])


dist.init_process_group()
train, validation, test = datasets()
sampler = dist.DistributedSampler(train)
loader = dist.TrainingLoader(train, BATCH, sampler=sampler)
net = network()
optimizer = torch.optim.AdamW(net.parameters(), lr=0.03)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.2)
model = dist.DistributedDataParallel(net, optimizer, scheduler)
kept = model.keep(loss=0.0, best=math.inf, weights=None, patience=0)

for epoch in model.epochs(0, 20, loader):
    sampler.set_epoch(epoch)
    model.train()
    kept.loss = 0.0
    total = torch.zeros(())
    for number, (x, y) in enumerate(loader, start=1):
        updates = number % 2 == 0 or number == len(loader)
        with nullcontext() if updates else model.no_sync():
            loss = nn.functional.cross_entropy(model(x), y)
            (loss / 2).backward()
        total += loss.detach() * len(x)
        if updates:
            dist.all_reduce(total)
            kept.loss += total.item() / len(train)
            total.zero_()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            model.step()
            optimizer.zero_grad()
    scheduler.step(kept.loss)
    score = mean_loss(validation)
    kept.patience += 1
    if score < kept.best:
        kept.best, kept.weights, kept.patience = score, copy.deepcopy(net.state_dict()), 0
        if dist.get_rank() == 0:
            save(net.state_dict(), "best.pt")
    if dist.get_rank() == 0:
        log(f"epoch {epoch}: training {kept.loss}, validation {score}, lr {optimizer.param_groups[0]['lr']}")
    if kept.patience == 2:
        break

if dist.get_rank() == 0:
    save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, "last.pt")
net.load_state_dict(kept.weights)
score = mean_loss(test)
if dist.get_rank() == 0:
    log(f"test {score}")
    save({"model": net.state_dict(), "optimizer": optimizer.state_dict(), "best": kept.best}, "final.pt")
dist.destroy_process_group()

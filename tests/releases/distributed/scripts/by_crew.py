"""The script `by_rank.py` with `evaluate` and `once`. It reads the best weights from their file."""

import math

import coxless.distributed as dist
import torch
from torch import nn

from tests.releases.distributed.scripts.task import BATCH, datasets, log, network, save


def summed_loss(batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="sum")


dist.init_process_group()
train, validation, test = datasets()
sampler = dist.DistributedSampler(train)
loader = dist.TrainingLoader(train, BATCH, sampler=sampler)
net = network()
optimizer = torch.optim.AdamW(net.parameters(), lr=0.03)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.2)
model = dist.DistributedDataParallel(net, optimizer, scheduler)
kept = model.keep(loss=0.0, best=math.inf, patience=0)

for epoch in model.epochs(0, 20, loader):
    sampler.set_epoch(epoch)
    kept.loss = 0.0
    for number, (x, y) in enumerate(loader, start=1):
        loss = nn.functional.cross_entropy(model(x), y)
        (loss / 2).backward()
        total = loss.detach() * len(x)
        dist.all_reduce(total)
        kept.loss += total.item() / len(train)
        if number % 2 == 0 or number == len(loader):
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            model.step()
            optimizer.zero_grad()
    scheduler.step(kept.loss)
    score = model.evaluate(summed_loss, validation, batch_size=6) / len(validation)
    kept.patience += 1
    if score < kept.best:
        kept.best, kept.patience = score, 0
        model.once(save, net.state_dict(), "best.pt")
    model.once(log, f"epoch {epoch}: training {kept.loss}, validation {score}, lr {optimizer.param_groups[0]['lr']}")
    if kept.patience == 2:
        break

net.load_state_dict(torch.load("best.pt"))
score = model.evaluate(summed_loss, test, batch_size=6) / len(test)
model.once(log, f"test {score}")
model.once(save, {"model": net.state_dict(), "optimizer": optimizer.state_dict(), "best": kept.best}, "final.pt")
dist.destroy_process_group()

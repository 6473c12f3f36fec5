"""The shape of PyTorch's ImageNet example, which does not call destroy_process_group.

best_acc1 is a plain variable, or with the argument `keep` a kept value. With `resume` it loads its checkpoint.
"""

import os
import sys
from types import SimpleNamespace

import coxless.distributed as dist
import torch
from torch import nn
from torch.utils.data import DataLoader

from tests.releases.distributed.scripts.task import BATCH, datasets, network, save


def train():
    model.train()
    for x, y in loader:
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        model.step()


def validate():
    model.eval()
    meter = torch.zeros(2)
    with torch.no_grad():
        for x, y in DataLoader(validation, 20, sampler=dist.DistributedSampler(validation, shuffle=False)):
            meter += torch.tensor([(model(x).argmax(1) == y).sum(), len(x)])
    dist.all_reduce(meter, dist.ReduceOp.SUM)
    return float(meter[0] / meter[1])


dist.init_process_group()
samples, validation, _ = datasets()
sampler = dist.DistributedSampler(samples)
loader = dist.TrainingLoader(samples, 2 * BATCH, sampler=sampler)
net = network()
optimizer = torch.optim.SGD(net.parameters(), 0.5, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
model = dist.DistributedDataParallel(net, optimizer, scheduler)
run = model.keep(best_acc1=0.0) if "keep" in sys.argv else SimpleNamespace(best_acc1=0.0)
start = 0
if "resume" in sys.argv and os.path.exists("checkpoint.pt"):
    saved = torch.load("checkpoint.pt")
    start, run.best_acc1 = saved["epoch"], saved["best_acc1"]
    model.load_state_dict(saved["state_dict"])
    optimizer.load_state_dict(saved["optimizer"])
    scheduler.load_state_dict(saved["scheduler"])

for epoch in model.epochs(start, 4, loader):
    sampler.set_epoch(epoch)
    train()
    acc1 = validate()
    scheduler.step()
    is_best = acc1 > run.best_acc1
    run.best_acc1 = max(acc1, run.best_acc1)
    if dist.get_rank() == 0:
        saved = {"epoch": epoch + 1, "best_acc1": run.best_acc1, "state_dict": model.state_dict()}
        saved |= {"optimizer": optimizer.state_dict(), "scheduler": scheduler.state_dict()}
        save(saved, "checkpoint.pt")
        if is_best:
            save(saved, "model_best.pt")

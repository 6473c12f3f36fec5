"""Mixed precision with `DataParallel`: a forward pass in float16, and a GradScaler.

    coxless run --ranks 2 examples/loops/mixed_precision.py

If a gradient overflows on one rank, all ranks skip the update and use a smaller scale. With bfloat16 you need no
scaler: leave out every line that has one.
"""

import coxless  # before torch
from coxless.training import DataParallel, batch_at

import torch
from torch import nn

DEVICE = "cpu"  # or "cuda"

x = torch.randn(1000, 8, generator=torch.Generator().manual_seed(0)).to(DEVICE)
y = x.sum(dim=1, keepdim=True)

torch.manual_seed(0)  # the same model on every rank
model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1)).to(DEVICE)
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
scaler = torch.amp.GradScaler(DEVICE, init_scale=1024.0)

with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, optimizer, scaler=scaler)
    for step in trainer.steps(40):
        rows = step.shard(batch_at(step.position, samples=len(x), batch_size=64))
        with torch.autocast(DEVICE, dtype=torch.float16):
            loss = nn.functional.mse_loss(model(x[rows]), y[rows])
        scaler.scale(loss).backward()
        step.report(loss=loss)
        step.average()
        scaler.unscale_(optimizer)  # only needed before clipping
        nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0)
        if step.first and step.position > 0 and step.position % 10 == 0:
            mean = trainer.reported.mean("loss")  # over all ranks, in the last committed update
            print(f"{step.position} updates: loss {mean:.3f}, scale {scaler.get_scale():g}", flush=True)

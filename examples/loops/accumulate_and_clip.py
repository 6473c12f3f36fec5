"""Gradient accumulation and gradient clipping with `DataParallel`.

    coxless run --ranks 2 examples/loops/accumulate_and_clip.py

Each rank splits its samples into micro-batches that fit into its memory. When a rank dies, each of the others runs more
micro-batches, so the updates stay the same.
"""

import coxless  # before torch
from coxless.training import DataParallel, batch_at

import torch
from torch import nn

PIECE = 8  # samples of one backward pass

x = torch.randn(1000, 8, generator=torch.Generator().manual_seed(0))
y = x.sum(dim=1, keepdim=True)

torch.manual_seed(0)  # the same model on every rank
model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, optimizer)
    for step in trainer.steps(40):
        rows = step.shard(batch_at(step.position, samples=len(x), batch_size=64))
        for piece in rows.split(PIECE):
            loss = nn.functional.mse_loss(model(x[piece]), y[piece])
            (loss * len(piece) / len(rows)).backward()  # accumulates locally, without an all-reduce
        step.average()  # until here, each rank has the gradients of its own samples
        norm = nn.utils.clip_grad_norm_(model.parameters(), max_norm=1.0)
        if step.first and step.position % 10 == 0:
            print(f"update {step.position}: the norm was {norm:.3f}", flush=True)

"""All-reduce gradients in another dtype than the model's, with `DataParallel`'s `reduce_dtype`.

    coxless run --ranks 2 examples/loops/smaller_gradients.py

Here float32 gradients are sent as bfloat16, which halves the traffic on a slow network. The reverse is useful too: with
a bfloat16 model and `reduce_dtype=torch.float32`, the sum over many ranks keeps its precision.
"""

import coxless  # before torch
from coxless.training import DataParallel, batch_at

import torch
from torch import nn

x = torch.randn(1000, 8, generator=torch.Generator().manual_seed(0))
y = x.sum(dim=1, keepdim=True)

torch.manual_seed(0)  # the same model on every rank
model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)

with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, optimizer, reduce_dtype=torch.bfloat16)
    for step in trainer.steps(40):
        rows = step.shard(batch_at(step.position, samples=len(x), batch_size=64))
        loss = nn.functional.mse_loss(model(x[rows]), y[rows])
        loss.backward()
        step.report(loss=loss)
        if step.first and step.position > 0 and step.position % 10 == 0:
            print(f"{step.position} updates: loss {trainer.reported.mean('loss'):.3f}", flush=True)

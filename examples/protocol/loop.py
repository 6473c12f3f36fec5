"""One of three ranks that train a model together. README.md has the commands that start them."""

import sys
import time

import coxless
from coxless.training import DataParallel

import torch

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with coxless.join("127.0.0.1:29400", rank=int(sys.argv[1]), world_size=3) as crew:
    trainer = DataParallel(crew, model, optimizer)
    for step in trainer.steps(600):  # averages the gradients, agrees, updates
        x = torch.randn(20, 8)
        loss = torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True))
        loss.backward()
        step.report(loss=loss)  # the next step can read the mean over the ranks
        if step.first and step.position and step.position % 50 == 0:
            print(f"step {step.position} on {step.size} ranks, loss {trainer.reported.mean('loss'):.2g}", flush=True)
        time.sleep(0.1)  # leaves you time to kill a rank

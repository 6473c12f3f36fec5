"""A loop for each epoch, with the schedule, the best model and an early stop between them."""

import math

import torch
from parts import VALID, Noisy, build, log, squared_error

import coxless
from coxless.training import Batches, DataParallel

with coxless.join_from_env() as crew:
    model, batches = build(0), Batches(Noisy(), batch_size=15)
    model[0].requires_grad_(False)
    optimizer = torch.optim.Adam(model[1:].parameters(), lr=0.1)
    trainer = DataParallel(crew, model, optimizer, checkpoint="checkpoints", every=2)
    best, bad = math.inf, 0  # the journal gives them to a rank that comes back
    for epoch in range(9):
        for step in trainer.steps(trainer.position + 2):
            x, y = batches(step)
            (squared_error(model, x, y) / len(x)).backward()
        loss = trainer.evaluate(lambda batch: squared_error(model, *batch), VALID, batch_size=4) + (epoch > 1) * 1000
        best, bad = min(best, loss), 0 if loss < best else bad + 1
        if not bad:
            trainer.once(torch.save, model.state_dict(), "best.pt")
        if trainer.first:
            log(f"{epoch} {loss} {optimizer.param_groups[0]['lr']}")
        if bad == 2:
            break
        optimizer.param_groups[0]["lr"] /= 2
        if epoch == 0:
            optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.01})
    trainer.once(torch.save, trainer.state_dict(), "final.pt")

"""Early stopping with evaluate() and once(), and a save after the crew was left."""

import copy
import math
import random

import torch
from parts import TEST, VALID, Noisy, build, log, squared_error

import coxless
from coxless.training import Batches, DataParallel

with coxless.join_from_env() as crew:
    model, batches = build(crew.rank), Batches(Noisy(), batch_size=15)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.3)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
    trainer = DataParallel(crew, model, optimizer, plateau, checkpoint="checkpoints", every=4)
    kept = trainer.keep(best=math.inf, bad=0, weights=None)
    for step in trainer.steps(40):
        if step.position % 2 == 0:
            loss = trainer.evaluate(lambda batch: squared_error(model, *batch), VALID, batch_size=4) / len(VALID)
            step.metric = loss + (step.position > 4) * 10
            trainer.once(log, f"{step.position} {loss} {optimizer.param_groups[0]['lr']}")
            kept.bad += 1
            if step.metric < kept.best:
                kept.best, kept.bad, kept.weights = loss, 0, copy.deepcopy(model.state_dict())
                trainer.once(torch.save, model.state_dict(), "best.pt")
            if kept.bad == 2:
                model.load_state_dict(kept.weights)
                break
        for x, y in step.micro_batches(batches(step), 5):
            (squared_error(model, x, y) / len(x) * random.uniform(0.9, 1.1)).backward()
    test = trainer.evaluate(lambda batch: squared_error(model, *batch), TEST, batch_size=4)
    trainer.once(log, f"stopped at {trainer.position}, test {test}")
if trainer.first:
    torch.save(trainer.state_dict(), "final.pt")

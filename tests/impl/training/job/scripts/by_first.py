"""The same with sums of its own, and with the first participant writing."""

import math

import torch
from parts import TEST, VALID, Noisy, build, log, squared_error

import coxless
from coxless.training import Batches, DataParallel


def validate(step):
    x, y = VALID[step.index :: step.size]
    model.eval()
    with torch.no_grad():
        error = squared_error(model, x, y).item()
    model.train()
    return trainer.sum(error) / trainer.sum(len(x))


with coxless.join_from_env() as crew:
    model, batches = build(0), Batches(Noisy(), batch_size=15)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    trainer = DataParallel(crew, model, optimizer)
    kept = trainer.keep(best=math.inf, losses=[])
    for step in trainer.steps(6):
        x, y = batches(step)
        loss = squared_error(model, x, y) / len(x)
        loss.backward()
        step.average()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        kept.losses.append(trainer.mean(loss.item(), len(x)))
        if step.position % 2:
            valid = validate(step)
            if valid < kept.best:
                kept.best = valid
                if step.first:
                    torch.save(model.state_dict(), "best.pt")
            optimizer.param_groups[0]["lr"] *= 0.9
            if step.first:
                log(f"{step.position} {valid} {kept.losses}")
    with torch.no_grad():
        model[0].weight.mul_(0.5)  # it must not happen twice
    if trainer.first:
        torch.save({"model": model.state_dict(), "test": squared_error(model.eval(), *TEST[:]).item()}, "final.pt")

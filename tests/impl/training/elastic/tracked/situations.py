"""Scripts for several ranks, with the habits that have given wrong results after a fault before."""

import copy
import io
import os
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, random_split

import coxless
from coxless_traces.testkit import reached
from tests.impl.training.elastic.tracked.kit import loss_of, network, outcome, samples, seed, untracked, update

SCORES = [10.0, 90.0, 70.0, 60.0, 50.0]


def plain(script, *arguments):
    return script(untracked, *arguments)


def elastic(script, *arguments, **options):
    return coxless.elastic(**options)(script)(coxless.track, *arguments)


class Balanced(DistributedSampler):
    def __iter__(self):
        weights = 1 + 5 * (torch.arange(len(self.dataset)) < 4).float()
        drawn = torch.multinomial(weights, self.total_size, True, generator=torch.Generator().manual_seed(self.epoch))
        return iter(drawn.tolist()[self.rank :: self.num_replicas])


def usual(track):
    """Stops early after its fourth epoch. Its best one is the second."""
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    seed(rank)
    model, data = DistributedDataParallel(network()), samples(12 * size)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
    loader = DataLoader(data, 4, sampler=Balanced(data))
    held_out = DataLoader(samples(8), 4) if rank == 0 else None
    state = track(model, optimizer, scheduler, loader, held_out, best=0.0)
    bad, norms, scores = 0, [], []
    for epoch in state.range(len(SCORES)):
        loader.sampler.set_epoch(epoch)
        model.train()
        total = torch.zeros(())
        for number, batch in enumerate(loader):
            optimizer.param_groups[0]["weight_decay"] = epoch + number / len(loader)
            optimizer.zero_grad()
            (loss := loss_of(model, batch)).backward()
            norms.append(torch.stack([each.grad.norm() for each in model.parameters()]).norm().item())
            optimizer.step()
            reached("stepped", 10 * epoch + number)
            total += loss.detach()
        reached("trained", epoch)
        dist.all_reduce(total)
        scheduler.step(total.item() / size / len(loader))
        model.eval()
        for batch in held_out or ():
            scores.append(loss_of(model.module, batch).item())
            reached("evaluating", epoch)
        dist.all_reduce(count := torch.tensor(SCORES[epoch]))
        score, bad = int(count.item()) / size, bad + 1
        if score > state.best:
            best_weights, bad = copy.deepcopy(model.state_dict()), 0
            if rank == 0:
                _save((score, model.state_dict()), "best")
        state.best = max(score, state.best)
        if bad == 2:
            model.load_state_dict(best_weights)
            break
    if rank == 0:
        _save((epoch, model.state_dict()), "final")
    dist.barrier()
    dist.destroy_process_group()
    return outcome(model, best=state.best, epoch=epoch, norms=norms, scores=scores, plateau=scheduler.state_dict())


def _save(what, name):
    torch.save(what, whole := io.BytesIO())
    with Path(f"{name}.pt").open("wb", buffering=0) as file:
        file.write(whole.getvalue()[:500])
        reached(name, int(what[0] == SCORES[1]))
        file.write(whole.getvalue()[500:])


def with_metrics(track):
    """A compiled model, accumulation without communication, and metrics whose state differs between the ranks."""
    import torchmetrics

    dist.init_process_group("gloo")
    seed(dist.get_rank())
    model, data = DistributedDataParallel(network()), samples(32)
    compiled, optimizer = torch.compile(model, backend="eager"), torch.optim.SGD(model.parameters(), 0.02, 0.9)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data))
    errors = {"mse": torchmetrics.MeanSquaredError(), "rmse": torchmetrics.MeanSquaredError(squared=False)}
    errors, outputs = torchmetrics.MetricCollection(errors), torchmetrics.CatMetric()
    state, log = track(compiled, optimizer, loader, errors, outputs), []
    for epoch in state.range(2):
        errors.reset()
        for number, (x, y) in enumerate(loader):
            model.require_backward_grad_sync = number % 2 == 1
            nn.functional.mse_loss(output := compiled(x), y).backward()
            errors.update(output.detach(), y)
            outputs.update(output.detach().sum())
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
            reached("batch", 10 * epoch + number)
        log.append({name: value.item() for name, value in errors.compute().items()})
    return outcome(model, log=log, outputs=outputs.compute().tolist())


def steps(track, epochs, event=None):
    """Without dropout or BatchNorm for `event="fewer"`, so that the number of ranks matters only for the rounding."""
    dist.init_process_group("gloo")
    seed()
    model, data = DistributedDataParallel(nn.Linear(4, 1) if event == "fewer" else network()), samples()
    optimizer = torch.optim.SGD(model.parameters(), 0.002, 0.9)
    loader = DataLoader(data, 6 // dist.get_world_size(), sampler=DistributedSampler(data))
    state, made = track(model, optimizer, loader, sizes=[]), 0
    for epoch in state.range(epochs):
        loader.sampler.set_epoch(epoch)
        for x, y in loader:
            reached("step", made)
            if made == 9 and event == "hangs" and dist.get_rank() == 1 and not Path("hung").exists():
                Path("hung").touch()
                time.sleep(3600)
            if made == 9 and event == "nan" and dist.get_rank() == 1:
                y *= float("nan")
            if event == "fewer" and dist.get_world_size() < 3:
                time.sleep(0.1)  # so that the rank is back before the end
            if event == "skips" and len(x) > 3:  # stands for a lack of memory
                continue
            update(model, optimizer, (x, y))
            made += 1
            state.sizes += [dist.get_world_size()] * (state.sizes[-1:] != [dist.get_world_size()])
    return outcome(model, made=made, sizes=state.sizes)


def split_by_each_rank(track):
    dist.init_process_group("gloo")
    seed(dist.get_rank())
    train, _ = random_split(samples(), [16, 8])
    for _ in track(DataLoader(train, 4, sampler=DistributedSampler(train))).range(1):
        Path("trained").touch()


def caught(script, *arguments, **options):
    """The error that ends the job."""
    try:
        elastic(script, *arguments, **options)
    except Exception as error:  # noqa: BLE001
        return f"{type(error).__name__}: {error}"
    return None


if __name__ == "__main__":
    torch.save(elastic(steps, 4, "hangs", timeout=timedelta(seconds=10)), f"result{os.environ['RANK']}.pt")

"""Training loops of many shapes, in one process. `fault(...)` marks a place at which one attempt fails."""

import copy
import io
import itertools
import random

import numpy as np
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler
from tqdm import tqdm

from tests.impl.savepoints.rank.tracked.kit import Keeper, loss_of, network, outcome, parts, samples, seed, update


def epochs_with_a_head_and_a_tail(track, fault):
    model, optimizer, loader = parts()
    held_out = DataLoader(samples(16), 8)
    scheduler = lr_scheduler.StepLR(optimizer, 1, 0.7)
    state = track(model, optimizer, scheduler, loader, held_out, best=1e9, means=[])
    for epoch in state.range(3):
        if epoch:
            scheduler.step()
        model.train()
        total, noise = 0.0, torch.randn(4) * random.random()
        for number, (x, y) in enumerate(loader):
            fault(epoch, number, "before")
            total += number * update(model, optimizer, (x + noise, y))
            fault(epoch, number, "after")
        state.means.append(total / (number + 1))
        fault(epoch, "trained")
        model.eval()
        score = 0.0
        for number, batch in enumerate(held_out):
            score += loss_of(model, batch).item()
            fault(epoch, number, "evaluating")
        state.best = min(state.best, score)
    fault("saving")
    return outcome(model, best=state.best, means=state.means, lr=scheduler.get_last_lr(), epoch=epoch)


def accumulation_across_epochs(track, fault):
    model, optimizer, loader = parts()
    state, count = track(model, optimizer, loader), 0
    for epoch in state.range(4):
        for batch in loader:
            loss_of(model, batch).backward()
            count += 1
            if count % 2 == 0:
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)
            fault(count)
        fault(epoch, "end")
    return outcome(model)


def accumulation_in_an_untracked_loop(track, fault):
    model, optimizer, loader = parts()
    state, batches = track(model, optimizer), list(loader)
    for epoch in state.range(4):
        for number, batch in enumerate(batches):
            loss_of(model, batch).backward()
            if number == 1:
                optimizer.step()
                optimizer.zero_grad()
        fault(epoch)
    return outcome(model)


def scaler_that_skips_steps(track, fault):
    model, optimizer, loader = parts()
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**126, growth_interval=2)
    state = track(model, optimizer, scaler, loader)
    for epoch in state.range(4):
        for number, batch in enumerate(loader):
            optimizer.zero_grad()
            scaler.scale(loss_of(model, batch)).backward()
            scaler.unscale_(optimizer)
            fault(epoch, number)
            scaler.step(optimizer)
            scaler.update()
    return outcome(model, scaler=scaler.state_dict(), steps=optimizer.state[model[0].bias]["step"].item())


def iterator_drained_by_next(track, fault):
    model, optimizer, loader = parts()
    state = track(model, optimizer, loader)
    batches = iter(loader)
    for step in state.count(10, 2):
        try:
            batch = next(batches)
        except StopIteration:
            batches = iter(loader)
            batch = next(batches)
        loss = update(model, optimizer, batch)
        if step == 16:
            loss = sum(loss_of(model, each).item() for each in loader)
        fault(step)
        if step == 26:
            break
    fault("end")
    return outcome(model, loss=loss)


def _forever(loader):
    for epoch in itertools.count():
        loader.sampler.set_epoch(epoch)
        yield from loader


def _with_a_sampler():
    model, optimizer, _ = parts()
    return model, optimizer, DataLoader(samples(), 8, sampler=DistributedSampler(samples(), 1, 0))


def generator_drained_by_next(track, fault):
    model, optimizer, loader = _with_a_sampler()
    state = track(model, optimizer, loader, loader.sampler)
    batches = _forever(loader)
    batch = next(batches)
    for step in state.range(10):
        update(model, optimizer, batch)
        batch = next(batches)
        fault(step)
    return outcome(model)


def generator_in_a_zip(track, fault):
    model, optimizer, loader = _with_a_sampler()
    state = track(model, optimizer, loader)
    for step, batch in zip(state.range(8), _forever(loader), strict=False):
        update(model, optimizer, batch)
        fault(step)
    return outcome(model)


def generator_as_the_loop(track, fault):
    model, optimizer, loader = _with_a_sampler()
    track(model, optimizer, loader)
    for step, batch in enumerate(_forever(loader)):
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + step)
        update(model, optimizer, batch)
        fault(step)
        if step == 9:
            break
    return outcome(model)


class _Cycling:
    def __init__(self, loader):
        self.loader, self.batches, self.epoch = loader, None, 0

    def __iter__(self):
        return self

    def __next__(self):
        if self.batches is None:
            self.batches = iter(self.loader)
        try:
            return next(self.batches)
        except StopIteration:
            self.epoch += 1
            self.loader.sampler.set_epoch(self.epoch)
            self.batches = iter(self.loader)
            return next(self.batches)


def cycling_iterator_as_the_loop(track, fault):
    model, optimizer, loader = _with_a_sampler()
    track(model, optimizer, loader)
    batches = _Cycling(loader)
    for step, batch in enumerate(batches):
        optimizer.param_groups[0]["lr"] = 0.1 / (1 + step + batches.epoch)
        update(model, optimizer, batch)
        fault(step)
        if step == 13:
            break
    return outcome(model)


def two_loaders_and_two_optimizers(track, fault):
    critic, critics, real = parts()
    maker, noise = nn.Linear(4, 4), DataLoader(samples(), 8, True, generator=torch.Generator().manual_seed(3))
    makers = torch.optim.SGD(maker.parameters(), lr=0.01, momentum=0.9)
    state = track([critic, maker], critics, makers, real, noise)
    for epoch in state.range(3):
        for number, (batch, (z, _)) in enumerate(zip(real, noise, strict=True)):
            update(critic, critics, batch)
            fault(epoch, number, "between")
            critic(maker(z)).square().mean().backward()
            if (epoch + number) % 2:
                makers.step()
                makers.zero_grad()
            fault(epoch, number)
    return outcome(critic, maker)


def phases_that_unfreeze(track, fault):
    model, _, loader = parts()
    model[0].requires_grad_(False)
    model[1].requires_grad_(False)
    optimizer = torch.optim.Adam(model[3].parameters(), lr=0.02)
    state = track(model, optimizer, loader)
    for epoch in state.range(5):
        for number, batch in enumerate(loader):
            loss = update(model, optimizer, batch)
            fault(1, epoch, number)
        if epoch == 1:
            break
    first, shift = (epoch, loss), torch.randn(4)
    optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.001})
    for epoch in state.range(3):
        if epoch == 1:
            optimizer.add_param_group({"params": model[1].requires_grad_().parameters()})
            model[2].eval()
        for number, (x, y) in enumerate(loader):
            update(model, optimizer, (x + shift, y))
            fault(2, epoch, number)
    return outcome(model, first=first)


def _train_some(model, optimizer, loader, fault, epoch):
    for number, batch in enumerate(tqdm(loader, file=io.StringIO())):
        loss = update(model, optimizer, batch)
        if number == 0:
            loss_of(model, next(iter(loader)))
        fault(epoch, number)
        if number == 3:
            return loss
    raise AssertionError


def function_that_returns_in_mid_epoch(track, fault):
    model, optimizer, loader = parts(4)
    state, losses = track(model, optimizer, loader), []
    for epoch in tqdm(state.range(3), file=io.StringIO()):
        losses.append(_train_some(model, optimizer, loader, fault, epoch))
        fault(epoch)
    return outcome(model, losses=losses)


def loader_behind_islice(track, fault):
    model, optimizer, loader = parts(4)
    state = track(model, optimizer, loader)
    for epoch in state.range(2):
        for number, batch in itertools.islice(enumerate(loader), 3):
            update(model, optimizer, batch)
            fault(epoch, number)
        for number, batch in zip(range(2), loader, strict=False):
            update(model, optimizer, batch)
            fault(epoch, number, "zip")
    return outcome(model)


def batches_from_a_permutation(track, fault):
    model, optimizer, _ = parts()
    data, own = samples(), torch.Generator().manual_seed(5)
    state = track(model, optimizer, own, jitter=np.random.default_rng(1), coin=random.Random(2))
    for epoch in state.range(2):
        for number, rows in enumerate(state.iterate(torch.randperm(24, generator=own).split(8))):
            x, y = data[rows]
            for _ in state.range(2):
                loss_of(model, (x + state.jitter.normal() + state.coin.random(), y * number)).backward()
            fault(epoch, number)
            optimizer.step()
            optimizer.zero_grad()
    return outcome(model)


class Average(Keeper):
    """As the helpers of timm and diffusers: no module, and it writes through `.data`."""

    def __init__(self, model):
        self.shadow, self.count = [each.detach().clone() for each in model.parameters()], 0
        self.shadow.append(torch.zeros(300_000))

    def update(self, model):
        self.count += 1
        for shadow, parameter in zip(self.shadow, model.parameters(), strict=False):
            shadow.data.lerp_(parameter.data, 1 / self.count)


def averages_and_clamping(track, fault):
    model, optimizer, loader = parts()
    follower, average = copy.deepcopy(model).requires_grad_(False), Average(model)
    state = track(model, optimizer, loader, follower, average)
    for epoch in state.range(3):
        for number, batch in enumerate(loader):
            for mine, theirs in zip(follower.parameters(), model.parameters(), strict=True):
                mine.data.lerp_(theirs.data, 0.1)
            update(model, optimizer, batch)
            model[0].weight.data.clamp_(-0.3, 0.3)
            average.update(model)
            fault(epoch, number)
        for mine, shadow in zip(model.parameters(), average.shadow, strict=False):
            mine.data.lerp_(shadow, 0.5)
        fault(epoch)
    return outcome(model, follower, average=average.shadow[0].tolist())


def best_weights_loaded_before_a_break(track, fault):
    model, optimizer, loader = parts()
    state, batch = track(model, optimizer, best=None), next(iter(loader))
    for step in state.range(100):
        if step == 2:
            state.best = copy.deepcopy(model.state_dict())
        if step == 6:
            loss = loss_of(model, batch).item()
            model.load_state_dict(state.best)
            fault("loaded")
            break
        update(model, optimizer, batch)
        fault(step)
    fault("end")
    return outcome(model, loss=loss)


def channels_last_and_other_optimizers(track, fault):
    seed()
    model, other = nn.Conv2d(4, 4, 3).to(memory_format=torch.channels_last), network().eval()
    scale, x = nn.Parameter(torch.ones(())), torch.randn(2, 4, 5, 5)
    fused = torch.optim.AdamW([*model.parameters(), scale], lr=torch.tensor(0.01), fused=True)
    lbfgs, warm_up = torch.optim.LBFGS(other.parameters(), 0.1, max_iter=2), lr_scheduler.LinearLR(fused, total_iters=2)
    scheduler = lr_scheduler.SequentialLR(fused, [warm_up, lr_scheduler.MultiStepLR(fused, [2])], [2])
    state = track(model, other, fused, lbfgs, scheduler)

    def closure():
        lbfgs.zero_grad()
        (loss := loss_of(other, samples()[:])).backward()
        return loss

    for step in state.range(6):
        fused.zero_grad()
        (scale * model(x)).square().mean().backward()
        fused.step()
        scheduler.step()
        lbfgs.step(closure)
        fault(step)
    return outcome(model, other, scale=scale.item())


SHAPES = [
    epochs_with_a_head_and_a_tail,
    accumulation_across_epochs,
    accumulation_in_an_untracked_loop,
    scaler_that_skips_steps,
    iterator_drained_by_next,
    generator_drained_by_next,
    generator_in_a_zip,
    generator_as_the_loop,
    cycling_iterator_as_the_loop,
    two_loaders_and_two_optimizers,
    phases_that_unfreeze,
    function_that_returns_in_mid_epoch,
    loader_behind_islice,
    batches_from_a_permutation,
    averages_and_clamping,
    best_weights_loaded_before_a_break,
    channels_last_and_other_optimizers,
]

"""One kind of state at a time, which nothing else in the script could make up for."""

from contextlib import suppress

import pytest
import torch

from tests.impl.savepoints.rank.tracked.kit import _visits, calm, disturbed, loss_of, outcome, parts, untracked, update


def schedule(track, fault):
    model, optimizer, loader = parts()
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
    for step in track(model, optimizer, scheduler).range(4):
        update(model, optimizer, loader.dataset[:8])
        scheduler.step()
        fault(step)
    return outcome(model, rates=scheduler.get_last_lr())


def generator(track, fault):
    model, optimizer, loader = parts()
    noise = torch.Generator().manual_seed(5)
    for step in track(model, optimizer, noise).range(4):
        x, y = loader.dataset[:8]
        update(model, optimizer, (x + torch.randn(8, 4, generator=noise), y))
        fault(step)
    return outcome(model)


def value_that_outlasts_a_suppressed_error(track, fault):
    model, optimizer, loader = parts()
    scale = 1.0
    for step in track(model, optimizer).range(4):
        with suppress(ZeroDivisionError):
            scale = (2 + step) / (1 - step % 2)
        x, y = loader.dataset[:8]
        update(model, optimizer, (x, scale * y))
        fault(step)
    return outcome(model)


@pytest.mark.slow
@pytest.mark.parametrize("script", [schedule, generator, value_that_outlasts_a_suppressed_error])
def test_it_goes_on_as_in_the_unmodified_script(script):
    assert disturbed(script) == script(untracked, calm)


@pytest.mark.slow
@pytest.mark.parametrize("counted", [True, False], ids=["range", "loader"])
def test_no_savepoint_lies_between_the_batches_of_an_update(counted):
    def script(track, fault):
        model, optimizer, loader = parts(4)
        state, batch = track(model, optimizer, loader), loader.dataset[:4]
        for number, _ in enumerate(state.range(6) if counted else loader):
            next(_visits("batch", number))
            loss_of(model, batch).backward()
            if number == 3:
                fault()
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()

    disturbed(script)
    assert [next(_visits("batch", number)) for number in range(6)] == [1, 1, 2, 2, 1, 1]

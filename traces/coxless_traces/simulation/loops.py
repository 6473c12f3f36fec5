"""The loops of a simulated rank: a quick one with numbers in place of a model, and `DataParallel` with a real one."""

import zlib
from contextlib import closing
from datetime import timedelta
from typing import Any

import torch
from torch import nn

from coxless import Iteration
from coxless.training import DataParallel, Step
from coxless_traces.simulation.rank import Loop, WatchedCrew
from coxless_traces.simulation.world import Place, World

State = tuple[Any, ...]
"""How many updates the state contains, and what they have made of it."""
TRANSFER_LIMIT = 20.0
"""How long (s) a rank waits for the state before it votes that it did not get it."""


def _computes(world: World, place: Place) -> bool:
    """Take the time of a step. Returns whether it has worked."""
    chance = world.scheduler.random
    world.scheduler.sleep(chance.uniform(0.5, 1.5) * world.pace.step * place.slowness)
    return not (place.fails and chance.random() < 0.5)


# --- Numbers ----------------------------------------------------------------------------------------------------------


def numbers(world: World, place: Place, crew: WatchedCrew) -> bool:
    """A loop on the bare crew, as in docs/how-to/port-a-loop.md."""
    state: State | None = None
    trained: State | None = None
    while True:
        iteration = crew.advance(trained is not None, holds=None if trained else state is not None)
        if iteration.rejoined:
            state = None
        elif iteration.committed:
            state = trained
        trained = None
        if not any(iteration.holders):
            state = (0, 0)
        elif not iteration.holds:
            state = _receive(world, crew, iteration)
        if state is not None:
            world.observer.trains(world.scheduler.now, world.scheduler.running(), iteration.number, state)
        if world.is_last(iteration):
            return True
        if place.leaves:
            return False
        if _computes(world, place) and state is not None:
            trained = (state[0] + 1, zlib.crc32(f"{state} {iteration.number} {iteration.epoch}".encode()))


def _receive(world: World, crew: WatchedCrew, iteration: Iteration) -> State | None:
    """Take the state from a holder, which may not have come to this iteration yet, or never comes."""
    until = world.scheduler.now + TRANSFER_LIMIT
    while (found := world.observer.state_of(iteration.number)) is None:
        if world.scheduler.now > until or crew.trouble() is not None:
            return None
        world.scheduler.sleep(0.05)
    world.scheduler.sleep(0.2)
    return found


# --- Training ---------------------------------------------------------------------------------------------------------

SAMPLES, BATCH, MOMENTUM = 16, 7, 0.5


class Tally(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """A weight for each sample, whose gradient says whether the sample was in the batch. A buffer counts the steps."""

    def __init__(self) -> None:
        super().__init__()
        self.low, self.high = (nn.Parameter(torch.zeros(SAMPLES // 2, dtype=torch.float64)) for _ in range(2))
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        self.steps += 1
        return torch.cat((self.low, self.high))[rows].mean()


def _batch(position: int) -> list[int]:
    return [(position * position + 3 * place) % SAMPLES for place in range(BATCH)]


_EXPECTED = [([0.0] * SAMPLES, [0.0] * SAMPLES)]


def expected(position: int) -> list[float]:
    """The weights of one process that never fails, without torch. No sample is lost or repeated if they are equal."""
    while len(_EXPECTED) <= position:
        (weights, speeds), batch = _EXPECTED[-1], _batch(len(_EXPECTED) - 1)
        speeds = [MOMENTUM * speed + (sample in batch) for sample, speed in enumerate(speeds)]
        _EXPECTED.append(([weight - speed for weight, speed in zip(weights, speeds, strict=True)], speeds))
    return _EXPECTED[position][0]


def training(world: World, place: Place, crew: Any) -> bool:
    """A loop with `DataParallel`: process groups, two buckets, a buffer, the optimizer's state, and its transfer."""
    scheduler, model = world.scheduler, Tally()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=MOMENTUM)
    timeout = timedelta(seconds=world.collective_timeout)
    trainer = DataParallel(
        crew, model, optimizer, timeout=timeout, bucket_bytes=64, max_attempts=10_000, compare_every=10
    )

    def check() -> None:
        weights, position = model.low.tolist() + model.high.tolist(), trainer.position
        if (weights, int(model.steps)) != (expected(position), position):
            world.observer.say(scheduler.now, f"rank {place.rank} has a wrong model at position {position}")
        world.observer.trains(scheduler.now, scheduler.running(), crew.iteration.number, (position,))

    # Closed here and not by a finalizer, which would swallow the end of a killed thread.
    steps: Any = trainer.turns(max(3, round(world.ends / world.pace.step / 2)))
    with closing(steps):
        for step in filter(None, steps):
            check()
            if place.leaves:
                return False
            with step:
                _gradients(world, place, model, step)
    check()
    return True


def _gradients(world: World, place: Place, model: Tally, step: Step) -> None:
    loss = model(step.shard(torch.tensor(_batch(step.position))))
    if not _computes(world, place):
        raise ArithmeticError("a simulated error")
    world.scheduler.preempts = False
    loss.backward()
    world.scheduler.preempts = True
    step.average()
    for parameter in model.parameters():
        if parameter.grad is not None:  # what rounding has done to the mean depends on the participants
            parameter.grad.mul_(BATCH).round_(decimals=6)


LOOPS: dict[str, Loop] = {"numbers": numbers, "training": training}

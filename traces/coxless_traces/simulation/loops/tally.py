"""The model that simulated ranks train, and its reference without torch."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from torch import nn

from coxless.training import DataParallel, Step
from coxless_traces.simulation.world import World

SAMPLES, BATCH, MOMENTUM = 16, 7, 0.5


class Leaves(BaseException):
    """Takes one rank out of its loop. A `return` of the most senior rank would end the loop for all."""


class Tally(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """A weight for each sample, whose gradient says how often the sample was in the batch. A buffer counts steps."""

    def __init__(self) -> None:
        super().__init__()
        self.low, self.high = (nn.Parameter(torch.zeros(SAMPLES // 2, dtype=torch.float64)) for _ in range(2))
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        self.steps += 1
        return torch.cat((self.low, self.high))[rows].mean()

    def weights(self) -> list[float]:
        """One for each sample."""
        return [*self.low.tolist(), *self.high.tolist()]


class Reference:
    """The weights of one process that never fails. No sample is lost or repeated if a model has them."""

    def __init__(self, batch: Callable[[int], list[int]]) -> None:
        """batch: the samples at a position."""
        self.batch = batch
        self._known = [([0.0] * SAMPLES, [0.0] * SAMPLES)]

    def weights(self, position: int) -> list[float]:
        """After so many updates."""
        while len(self._known) <= position:
            (weights, speeds), batch = self._known[-1], self.batch(len(self._known) - 1)
            speeds = [MOMENTUM * speed + batch.count(sample) for sample, speed in enumerate(speeds)]
            self._known.append(([weight - speed for weight, speed in zip(weights, speeds, strict=True)], speeds))
        return self._known[position][0]

    def matches(self, model: Tally, position: int) -> bool:
        """Whether weights and buffer are those after so many updates."""
        return (model.weights(), int(model.steps)) == (self.weights(position), position)


def trainer_of(world: World, crew: Any, model: Tally, **options: Any) -> DataParallel:
    """A trainer with two buckets, which never gives up."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=MOMENTUM)
    timeout = timedelta(seconds=world.collective_timeout)
    return DataParallel(
        crew, model, optimizer, timeout=timeout, bucket_bytes=64, max_attempts=10_000, compare_every=10, **options
    )


def backward(model: Tally, step: Step, loss: torch.Tensor) -> None:
    """Leave the number of times that each sample is in the whole batch as its gradient."""
    loss.backward()
    step.average()
    for parameter in model.parameters():
        if parameter.grad is not None:  # what rounding has done to the mean depends on the participants
            parameter.grad.mul_(BATCH).round_(decimals=6)

"""Two founders and a third rank that joins in the middle, for the tests of joining."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from coxless.errors import CoxlessError
from coxless.training import DataParallel, Step
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, loss_of, rows_at, together

TOTAL = 10
COMES_AT = 5  # the iteration before the first that the third rank takes part in, or tries to


@dataclass
class Trained:
    """How a rank fared."""

    rank: int
    trainer: DataParallel
    positions: list[int] = field(default_factory=list)
    failed: list[str] = field(default_factory=list)

    @property
    def model(self) -> Any:
        return self.trainer.model


Make = Callable[[int], tuple[nn.Module, Optimizer]]
Body = Callable[[DataParallel, Step, int], None]


def learn(trainer: DataParallel, step: Step, rank: int) -> None:
    """What a loop does with its step."""
    loss_of(trainer.model, step.shard(rows_at(step.position))).backward()


def train(
    harbour: Harbour,
    rank: int,
    make: Make,
    body: Body = learn,
    *,
    total: int = TOTAL,
    number: int = 1,
    at: Callable[[str, Any, Crew], None] | None = None,
    prepare: Callable[[DataParallel], None] | None = None,
    **options: Any,
) -> Trained:
    """One rank, from its crew to the end of its loop; whatever ends it, it leaves."""
    crew = Crew(harbour, rank, number)
    try:
        model, optimizer = make(rank)

        def observe(name: str, iteration: Any, details: Any) -> None:
            if name == "applied":
                result.positions.append(details["position"])
            if name == "failed":
                result.failed.append(details["reason"])
            if at is not None:
                at(name, iteration, crew)

        trainer = DataParallel(crew, model, optimizer, **{"timeout": TIMEOUT, "observer": observe, **options})
        result = Trained(rank, trainer)
        if prepare is not None:
            prepare(trainer)
        trainer.local("body")  # it counts the attempts, to inject faults
        for step in trainer.steps(total):
            body(trainer, step, rank)
        return result
    finally:
        harbour.kill(crew.member)


def train_all(store: Any, size: int, make: Make, body: Body = learn, **options: Any) -> list[Any]:
    """How each rank of a job fared, or the error that it got."""
    harbour = Harbour(store, size)
    return together([partial(train, harbour, rank, make, body, **options) for rank in range(size)])


def with_a_joiner(
    store: Any, make: Make, body: Body = learn, *, make_joiner: Make | None = None, **options: Any
) -> tuple[Trained, Trained, Any]:
    """The two founders, and how the third rank fared: as they, or the error that it got."""
    harbour = Harbour(store, 2)
    comes = threading.Event()

    def hold_on(name: str, iteration: Any, crew: Crew) -> None:
        if name == "decided" and iteration.number == COMES_AT and crew.member.rank < 2:
            comes.set()
            with harbour.lock:
                harbour.lock.wait_for(lambda: harbour.joining or len(harbour.members) > 2, 20)

    def late() -> Trained:
        assert comes.wait(30)
        return train(harbour, 2, make_joiner or make, body, **options)

    founders = [partial(train, harbour, rank, make, body, at=hold_on, **options) for rank in (0, 1)]
    first, second, third = together([*founders, late])
    for founder in (first, second):
        if isinstance(founder, BaseException):
            raise founder
    return first, second, third


def refused(third: Any, error: type[CoxlessError], first: Trained, second: Trained, total: int = TOTAL) -> str:
    """The third rank got this error, and the founders made every update all the same. What the error says."""
    assert type(third) is error, third
    assert first.trainer.position == second.trainer.position == total
    assert first.positions == second.positions == list(range(1, total + 1))
    assert same(first, second)
    return str(third)


def same(*ranks: Trained) -> bool:
    """All hold the same numbers, to the bit, buffers that are not persistent included."""
    return len({_bits(rank.model) for rank in ranks}) == 1


def _bits(model: nn.Module) -> bytes:
    tensors = [*model.parameters(), *model.buffers()]
    return b"".join(bytes(t.detach().contiguous().reshape(-1).view(torch.uint8).tolist()) for t in tensors)

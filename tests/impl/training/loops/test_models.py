"""What people train, and what they do with it: the update is that of one process."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from coxless.training import DataParallel
from tests.impl.training.ranks import (
    BATCH,
    OVERHEAD,
    TIMEOUT,
    Crew,
    Harbour,
    X,
    Y,
    break_connection,
    build_with_sgd,
    loss_of,
    on_ranks,
    plainly_trained,
    rows_at,
    same_as,
    seeding,
    together,
)

pytestmark = pytest.mark.usefixtures("loopback")

TOTAL = 5
Make = Callable[[], nn.Module]
Loop = Callable[[nn.Module, Tensor, torch.optim.Optimizer], None]


class Tied(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """The last layer has the weights of the first one."""

    def __init__(self) -> None:
        super().__init__()
        self.encode, self.decode = nn.Linear(6, 2), nn.Linear(2, 6)
        self.decode.weight = nn.Parameter(self.encode.weight.T.contiguous())
        self.again = nn.Linear(6, 2)
        self.again.weight = self.encode.weight

    def forward(self, x: Tensor) -> Any:
        return self.again(self.decode(self.encode(x)))


class Partly(nn.Module):  # type: ignore[misc]
    """A layer is frozen, and another one is never used."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen, self.unused, self.used = nn.Linear(6, 6).requires_grad_(False), nn.Linear(3, 3), nn.Linear(6, 2)

    def forward(self, x: Tensor) -> Any:
        return self.used(self.frozen(x))


class Complex(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.mix = nn.Parameter(torch.randn(6, 2, dtype=torch.complex64))
        self.register_buffer("turn", torch.ones(2, dtype=torch.complex64))

    def forward(self, x: Tensor) -> Any:
        if self.training:
            self.turn *= 1j
        return (x.to(torch.complex64) @ self.mix).abs()


class Mixed(nn.Module):  # type: ignore[misc]
    """Parameters of several types."""

    def __init__(self) -> None:
        super().__init__()
        self.exact, self.single = nn.Linear(6, 4, dtype=torch.float64), nn.Linear(4, 2)
        self.scale = nn.Parameter(torch.ones((), dtype=torch.float64))

    def forward(self, x: Tensor) -> Any:
        return self.single(self.exact(x.double()).tanh().float()) * self.scale.float()


class Counting(nn.Module):  # type: ignore[misc]
    """Buffers that are integers, or that are not in the state of the model."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(6, 2)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))
        self.register_buffer("last", torch.zeros(2), persistent=False)

    def forward(self, x: Tensor) -> Any:
        y = self.layer(x)
        self.seen += 1
        self.last = y.detach().mean(0)
        return y


class Recomputed(nn.Module):  # type: ignore[misc]
    """Activations are computed a second time in the backward pass."""

    def __init__(self, *, reentrant: bool) -> None:
        super().__init__()
        self.first, self.inner, self.last = nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 2)
        self.reentrant = reentrant

    def forward(self, x: Tensor) -> Any:
        x = self.first(x)
        for _ in range(2):
            x = checkpoint(lambda y: self.inner(y).tanh(), x, use_reentrant=self.reentrant)
        return self.last(x)


class Repeated(nn.Module):  # type: ignore[misc]
    """One layer is used several times."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.last = nn.Linear(6, 6), nn.Linear(6, 2)

    def forward(self, x: Tensor) -> Any:
        for _ in range(3):
            x = self.inner(x).tanh()
        return self.last(x)


def one_pass(model: nn.Module, rows: Tensor, optimizer: torch.optim.Optimizer) -> None:
    loss_of(model, rows).backward()


def two_passes_over_one_graph(model: nn.Module, rows: Tensor, optimizer: torch.optim.Optimizer) -> None:
    loss = loss_of(model, rows)
    loss.backward(retain_graph=True)
    (loss * 2).backward()


def two_forward_passes(model: nn.Module, rows: Tensor, optimizer: torch.optim.Optimizer) -> None:
    (loss_of(model, rows) + nn.functional.l1_loss(model(X[rows] * 2), Y[rows])).backward()


def one_gradient_dropped(model: nn.Module, rows: Tensor, optimizer: torch.optim.Optimizer) -> None:
    loss_of(model, rows).backward()
    next(model.parameters()).grad = None


def gradients_dropped_before(model: nn.Module, rows: Tensor, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    loss_of(model, rows).backward()


def gradients_zeroed_before(model: nn.Module, rows: Tensor, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad(set_to_none=False)
    loss_of(model, rows).backward()


MODELS: dict[str, Make] = {
    "tied": Tied,
    "partly": Partly,
    "complex": Complex,
    "mixed": Mixed,
    "counting": Counting,
    "recomputed": partial(Recomputed, reentrant=False),
    "recomputed reentrant": partial(Recomputed, reentrant=True),
    "repeated": Repeated,
}
LOOPS = [
    two_passes_over_one_graph,
    two_forward_passes,
    one_gradient_dropped,
    gradients_dropped_before,
    gradients_zeroed_before,
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "loop"),
    [(make, one_pass) for make in MODELS.values()] + [(Repeated, loop) for loop in LOOPS],
    ids=[*MODELS, *(loop.__name__ for loop in LOOPS)],
)
def test_a_crew_trains_it_like_one_process_although_a_step_fails(store: Any, make: Make, loop: Loop) -> None:
    def build() -> tuple[nn.Module, torch.optim.Optimizer]:
        with seeding:
            torch.manual_seed(1)
            model = make()
        return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)

    reference, optimizer = build()
    for position in range(TOTAL):
        optimizer.zero_grad()
        loop(reference, rows_at(position), optimizer)
        optimizer.step()
    harbour = Harbour(store, 2)

    def rank(number: int) -> nn.Module:
        model, optimizer = build()
        trainer = DataParallel(Crew(harbour, number), model, optimizer, timeout=TIMEOUT, bucket_bytes=32)
        fails = [3] if number else []
        trainer.local("fails")
        for step in trainer.steps(TOTAL):
            loop(model, step.shard(rows_at(step.position)), optimizer)
            if step.position in fails:
                fails.clear()
                break_connection(trainer)
        return model

    first, second = together([partial(rank, 0), partial(rank, 1)])
    for mine, others, alone in zip(first.parameters(), second.parameters(), reference.parameters(), strict=True):
        assert torch.equal(mine, others)
        torch.testing.assert_close(mine, alone, rtol=1e-4, atol=1e-5)
    for mine, others in zip(first.buffers(), second.buffers(), strict=True):
        assert torch.equal(mine, others)
    assert harbour.number == OVERHEAD + TOTAL + 1, "no other attempt failed"


@pytest.mark.slow
@pytest.mark.parametrize("in_place", [True, False])
def test_a_compiled_model_trains_like_the_model_itself(store: Any, in_place: bool) -> None:
    """aot_eager shows what torch.compile does to a backward pass, and needs no compiler of C++."""
    reference = plainly_trained(*build_with_sgd(1), map(rows_at, range(TOTAL)))

    def rank(number: int, crew: Crew) -> nn.Module:
        model, _ = build_with_sgd(1)
        with seeding:  # one thread at a time may compile
            if in_place:
                model.compile(backend="aot_eager")
            else:
                model = torch.compile(model, backend="aot_eager")
            loss_of(model, torch.arange(BATCH // 2)).backward()
        trainer = DataParallel(
            crew, model, torch.optim.SGD(model.parameters(), lr=0.5), timeout=TIMEOUT, bucket_bytes=32
        )
        for step in trainer.steps(TOTAL):
            loss_of(model, step.shard(rows_at(step.position))).backward()
        return model

    same_as(reference, on_ranks(store, rank))

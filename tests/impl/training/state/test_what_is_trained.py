"""Ranks that differ in what they train: the one that differs is told in what, and nobody exchanges anything with it."""

import math
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn

from coxless._internal.trees.digests import weights_digest
from coxless.training import DataParallel, DivergedError, StateMismatchError, StateTransferError, Step
from tests.impl.training.joining import TOTAL, Trained, learn, refused, same, train, train_all, with_a_joiner
from tests.impl.training.ranks import OVERHEAD, Harbour, build, seeding, together

pytestmark = pytest.mark.usefixtures("loopback")


def variant(change: Any) -> Any:
    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, _ = build(rank)
        model = change(model) or model
        return model, torch.optim.Adam(model.parameters(), lr=0.01)

    return make


def wider(model: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Linear(6, 9), nn.ReLU(), nn.Linear(9, 2))


def other_type(model: nn.Module) -> nn.Module:
    return model.double()


def deeper(model: nn.Module) -> nn.Module:
    return nn.Sequential(*model, nn.Linear(2, 2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "told"),
    [
        (
            wider,
            "parameter '0.weight' is float32 (9, 6) here and float32 (8, 6) there; "
            "parameter '0.bias' is float32 (9,) here",
        ),
        (other_type, "parameter '0.weight' is float64 (8, 6) here and float32 (8, 6) there"),
        (
            deeper,
            "parameter '3.weight' is float32 (2, 2) here and missing there; parameter '3.bias' is float32 (2,) here",
        ),
    ],
)
def test_a_rank_that_comes_back_with_another_model_is_told_in_what_it_differs(
    store: Any, change: Any, told: str
) -> None:
    """Gloo ended the process that received too much, which could be the healthy one."""
    first, second, third = with_a_joiner(store, build, make_joiner=variant(change))
    message = refused(third, StateMismatchError, first, second)
    assert f"rank 2 trains something else than rank 0, which holds the state: {told}" in message
    assert first.failed == second.failed == ["rank 2 trains something else than rank 0, and was told so"]


@pytest.mark.slow
def test_another_order_of_parameters_is_told(store: Any) -> None:
    class Crossed(nn.Module):  # type: ignore[misc]  # torch's types are not followed
        def __init__(self, *order: str) -> None:
            super().__init__()
            for name in order:
                self.register_parameter(name, nn.Parameter(torch.zeros(2)))

    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model = Crossed("a", "b") if rank < 2 else Crossed("b", "a")
        return model, torch.optim.SGD(model.parameters(), lr=0.1)

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        sum((p * p).sum() for p in trainer.model.parameters()).backward()

    message = refused(with_a_joiner(store, make, body)[2], StateMismatchError, *with_a_joiner(store, make, body)[:2])
    assert "the order is another one: parameter 'b' here stands where parameter 'a' does there" in message


@pytest.mark.slow
def test_a_rank_whose_buffers_are_in_another_order_is_refused(store: Any) -> None:
    """Each step they travel one after the other, without names."""

    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, optimizer = build(rank)
        for name in ("a", "b") if rank < 2 else ("b", "a"):
            model.register_buffer(name, torch.zeros(2))
        return model, optimizer

    first, second, third = with_a_joiner(store, make)
    assert "buffers are not as on that rank" in refused(third, StateTransferError, first, second)


def test_what_the_optimizer_does_not_train_is_looked_at_as_well_when_somebody_comes(store: Any) -> None:
    """A layer outside of the optimizer was unfrozen on the way. The rank that joined was refused."""

    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, _ = build(rank)
        model[0].requires_grad_(False)
        model.register_buffer("table", torch.zeros(2))
        return model, torch.optim.Adam(model[2].parameters(), lr=0.01)

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position == 2:
            trainer.model.table = torch.zeros(5)
        if step.position == 3:
            trainer.model[0].requires_grad_(True)
        learn(trainer, step, rank)

    ranks = with_a_joiner(store, make, body)
    assert isinstance(ranks[2], Trained)
    assert same(*ranks)
    assert all(rank.model[0].weight.requires_grad for rank in ranks)


@pytest.mark.slow
def test_another_kind_of_optimizer_is_told(store: Any) -> None:
    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, adam = build(rank)
        return model, adam if rank < 2 else torch.optim.SGD(model.parameters(), lr=0.1)

    first, second, third = with_a_joiner(store, make)
    message = refused(third, StateMismatchError, first, second)
    assert "the optimizer is torch.optim.sgd.SGD here and torch.optim.adam.Adam there" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "one", "other"),
    [("bucket_bytes", 32, 64), ("reduce_dtype", None, torch.float16), ("compare_every", 2, 3)],
)
def test_a_rank_that_exchanges_in_another_way_is_told(store: Any, name: str, one: Any, other: Any) -> None:
    """Gloo ended the process that received too much, and ranks compared weights that nobody had sent."""
    harbour = Harbour(store, 2)
    first, second = together([partial(train, harbour, rank, build, **{name: (one, other)[rank]}) for rank in range(2)])
    assert first.trainer.position == TOTAL
    assert type(second) is StateMismatchError
    assert f"rank 1 trains something else than rank 0, which holds the state: {name} is {other} here" in str(second)


@pytest.mark.slow
def test_a_layer_that_was_frozen_on_the_way_is_frozen_in_a_rank_that_joins(store: Any) -> None:
    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position == 2:
            trainer.model[0].requires_grad_(False)
        learn(trainer, step, rank)

    first, second, third = with_a_joiner(store, build, body)
    assert isinstance(third, Trained)
    assert [p.requires_grad for p in third.model.parameters()] == [False, False, True, True]
    assert same(first, second, third)
    assert len(third.positions) < TOTAL


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
def test_a_layer_that_is_frozen_on_one_rank_alone_costs_that_rank(store: Any, size: int) -> None:
    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if rank == 1 and step.position == 4:
            trainer.model[0].requires_grad_(False)
        learn(trainer, step, rank)

    ranks = train_all(store, size, build, body)
    odd = ranks.pop(1)
    assert type(odd) is StateMismatchError
    assert (
        "rank 1 trains something else than rank 0, which holds the state: "
        "parameter '0.weight' is frozen here and trained there" in str(odd)
    )
    assert all(rank.trainer.position == TOTAL for rank in ranks)
    assert same(*ranks)


def test_a_rank_that_joins_with_another_model_is_not_blamed_for_a_layer_that_was_frozen_on_the_way(store):
    def body(trainer, step, rank):
        if step.position == 2:
            trainer.model[0].requires_grad_(False)
        learn(trainer, step, rank)

    first, second, third = with_a_joiner(store, build, body, make_joiner=variant(deeper))
    message = refused(third, StateMismatchError, first, second)
    assert "'3.weight'" in message and "'0.weight'" not in message


def test_a_holder_that_differs_in_two_ways_is_told_both(store):
    def body(trainer, step, rank):
        if rank == 1 and step.position == 4:
            trainer.model[0].requires_grad_(False)
            trainer.model.register_parameter("late", nn.Parameter(torch.zeros(1)))
            trainer.optimizer.add_param_group({"params": [trainer.model.late]})
        learn(trainer, step, rank)

    _, odd = train_all(store, 2, build, body)
    assert "'late'" in str(odd) and "parameter '0.weight' is frozen here" in str(odd)


def test_most_of_the_ranks_that_hold_the_state_are_right(store: Any) -> None:
    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if rank > 0 and step.position == 4:
            trainer.model[0].requires_grad_(False)
        learn(trainer, step, rank)

    odd, *ranks = train_all(store, 3, build, body)
    assert type(odd) is StateMismatchError
    assert all(rank.trainer.position == TOTAL for rank in ranks)


@pytest.mark.slow
def test_a_table_that_grew_on_one_rank_alone_costs_that_rank(store: Any) -> None:
    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, _ = build(rank)
        model.register_buffer("table", torch.zeros(4), persistent=False)
        return model, torch.optim.Adam(model.parameters(), lr=0.01)

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if rank == 1 and step.position == 4:
            trainer.model.table = torch.zeros(8)
        learn(trainer, step, rank)

    ranks = train_all(store, 3, make, body)
    odd = ranks.pop(1)
    assert type(odd) is StateMismatchError
    assert "buffer 'table' is float32 (8,) here and float32 (4,) there" in str(odd)
    assert all(rank.trainer.position == TOTAL for rank in ranks)


@pytest.mark.slow
def test_groups_that_all_ranks_add_at_the_same_position_cost_no_iteration(store: Any) -> None:
    """The number of gradients changes, and with it the size of what is exchanged."""

    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model = nn.Sequential(*build(rank)[0], nn.BatchNorm1d(2))
        model[0].requires_grad_(False)
        return model, torch.optim.Adam(model[2].parameters(), lr=0.01)

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position == 3:
            trainer.optimizer.add_param_group(
                {"params": [*trainer.model[0].parameters(), *trainer.model[3].parameters()]}
            )
        trainer.model[0].requires_grad_(step.position in (6, 7))
        learn(trainer, step, rank)

    harbour = Harbour(store, 3)
    ranks = together([partial(train, harbour, rank, make, body) for rank in range(3)])
    assert same(*ranks)
    assert harbour.number == OVERHEAD + TOTAL


# --- weights that differ


def off(rank_: int, position: int, bump: float = 1e-7) -> Any:
    """One rank changes a weight of its own, outside of what is agreed on."""

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if rank == rank_ and step.position == position:
            with torch.no_grad():
                trainer.model[2].bias[1] += bump
        learn(trainer, step, rank)

    return body


@pytest.mark.slow
def test_weights_that_differ_are_an_error_that_names_the_ranks(store: Any) -> None:
    ranks = train_all(store, 3, build, off(1, 3, 1.0), compare_every=5)
    for error in ranks:
        assert type(error) is DivergedError
        assert "ranks 0, 2 at position 5 with weights" in str(error)
        assert "; rank 1 at position 5 with weights" in str(error)


def test_weights_that_differ_are_never_a_silent_end(store: Any) -> None:
    for error in train_all(store, 2, build, off(1, TOTAL - 1, 1.0)):
        assert type(error) is DivergedError
        assert "rank 0 at position 10 with weights" in str(error)


def test_weights_that_differ_are_noticed_whenever_somebody_comes(store: Any) -> None:
    with pytest.raises(DivergedError, match="rank 1 at position 5 "):
        with_a_joiner(store, build, off(1, 2, 1.0))


@pytest.mark.slow
def test_a_digest_tells_every_single_bit_and_where_it_is() -> None:
    with seeding:
        torch.manual_seed(3)
        tensor = torch.randn(3_000_001)
    whole = weights_digest([tensor])
    for place in (0, 1, 1_999_999, 2_097_152, 3_000_000):
        other = tensor.clone()
        other.view(torch.int32)[place] ^= 1
        assert weights_digest([other]) != whole
    # Two roundings of the same size, in opposite directions.
    other = tensor.clone()
    other.view(torch.int32)[10] += 1
    other.view(torch.int32)[20] -= 1
    assert weights_digest([other]) != whole
    assert weights_digest([tensor[1:].clone()]) == weights_digest([tensor[1:]])
    assert weights_digest([torch.tensor([0.0])]) != weights_digest([torch.tensor([-0.0])])
    assert weights_digest([torch.tensor([math.nan])]) == weights_digest([torch.tensor([math.nan])])
    assert weights_digest([]) != weights_digest([torch.zeros(3)]) != weights_digest([torch.zeros(4)])

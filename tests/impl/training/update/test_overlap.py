"""Gradients travel during the backward pass. Whatever the loop body does, the update is the right one."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn

from coxless.training import DataParallel, Step
from tests.impl.training.joining import Trained
from tests.impl.training.ranks import (
    BATCH,
    OVERHEAD,
    TIMEOUT,
    Crew,
    Harbour,
    build_with_sgd,
    loss_of,
    plainly_trained,
    rows_at,
    same_as,
    together,
)

pytestmark = pytest.mark.usefixtures("loopback")

TOTAL = 6
Body = Callable[[nn.Module, Step, torch.Tensor], None]


def by_itself(lengths: Callable[[int], int] = lambda position: BATCH) -> nn.Module:
    """One process that makes the same updates, from rank 0's first state. lengths: of the batch at each position."""
    return plainly_trained(*build_with_sgd(0), (rows_at(position)[: lengths(position)] for position in range(TOTAL)))


def backward(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
    loss_of(model, rows).backward()


def trained(
    store: Any, body: Body, *, size: int = 2, odd: Body | None = None, **options: Any
) -> tuple[list[Trained], list[Any]]:
    """Trains with a bucket for each parameter.

    Args:
        store: Where the ranks meet.
        body: The loop body.
        size: The number of ranks.
        odd: The loop body of the last rank.
        options: For `DataParallel`.

    Returns:
        The ranks, and the events of the last step on rank 0: "bucket" for each one that it sends, and "body" at the
        end of the loop body.
    """
    harbour = Harbour(store, size)
    told: list[Any] = []

    def rank(number: int) -> Trained:
        model, optimizer = build_with_sgd(number)

        def observe(name: str, iteration: Any, details: Any) -> None:
            if number == 0 and name == "bucket" and trainer.position == TOTAL - 1:
                told.append(name)

        trainer = DataParallel(
            Crew(harbour, number), model, optimizer, timeout=TIMEOUT, bucket_bytes=32, observer=observe, **options
        )
        run = Trained(number, trainer)
        for step in trainer.steps(TOTAL):
            run.positions.append(step.position)
            rows = step.shard(rows_at(step.position))
            (odd if odd is not None and number == size - 1 else body)(model, step, rows)
            if number == 0 and step.position == TOTAL - 1:
                told.append("body")
        return run

    runs = together([partial(rank, number) for number in range(size)])
    same_as(by_itself(), [run.model for run in runs])
    return runs, told


def test_gradients_are_sent_during_the_backward_pass_and_the_last_ones_with_what_there_is_to_say(store: Any) -> None:
    runs, told = trained(store, backward)
    assert told == ["bucket"] * 3 + ["body", "bucket"]
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


def test_gradients_are_sent_during_the_backward_pass_again_after_what_is_trained_has_changed(store: Any) -> None:
    """They were sent after the loop body from then on."""

    def growing(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
        if step.position == 2:
            model.register_buffer("late", torch.zeros(1))
        backward(model, step, rows)

    _, told = trained(store, growing)
    assert told == ["bucket"] * 3 + ["body", "bucket"]


def in_pieces(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
    for piece in rows.tensor_split(3):
        (loss_of(model, piece) * len(piece) / len(rows)).backward()


def test_a_step_of_several_backward_passes_sends_its_gradients_in_the_last_of_them(store: Any) -> None:
    runs, told = trained(store, in_pieces)
    assert told == ["bucket"] * 3 + ["body", "bucket"]
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


def test_a_rank_that_makes_more_backward_passes_than_before_is_heard(store: Any) -> None:
    def growing(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
        (backward if step.position < 3 else in_pieces)(model, step, rows)

    runs, _ = trained(store, backward, odd=growing)
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


def test_a_gradient_that_the_loop_body_changes_is_sent_as_it_is_in_the_end(store: Any) -> None:
    def halved(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
        (2 * loss_of(model, rows)).backward()
        for parameter in model.parameters():
            assert parameter.grad is not None
            parameter.grad /= 2

    runs, _ = trained(store, backward, odd=halved, allow_gradient_changes=True)
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "halve",
    [
        lambda gradient: gradient.data.div_(2),
        lambda gradient: setattr(gradient, "data", gradient / 2),
        lambda gradient: gradient.numpy().__imul__(0.5),
    ],
    ids=["in place", "replaced", "numpy"],
)
def test_a_gradient_that_is_changed_behind_its_version_is_sent_as_it_is_in_the_end(store, halve):
    def halved_from_the_fourth_step_on(model, step, rows):
        ((1 if step.position < 3 else 2) * loss_of(model, rows)).backward()
        for parameter in model.parameters() if step.position >= 3 else ():
            halve(parameter.grad)

    runs, _ = trained(store, backward, odd=halved_from_the_fourth_step_on, allow_gradient_changes=True)
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


def test_a_gradient_in_the_loop_body_is_that_of_this_rank_and_no_sum_on_its_way(store: Any) -> None:
    def reading(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
        own = torch.autograd.grad(loss_of(model, rows), list(model.parameters()))
        backward(model, step, rows)
        for parameter, gradient in zip(model.parameters(), own, strict=True):
            assert torch.equal(parameter.grad, gradient)

    runs, told = trained(store, reading)
    assert told == ["bucket"] * 3 + ["body", "bucket"]
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


def test_a_weight_that_comes_after_the_backward_pass_counts(store: Any) -> None:
    def late(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
        weight, step.weight = step.weight, 77
        step._cut = 77.0, float(BATCH)
        backward(model, step, rows)
        step.weight, step._cut = weight, (weight, float(BATCH))

    runs, _ = trained(store, backward, odd=late)
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


@pytest.mark.slow
@pytest.mark.parametrize(("who", "factor"), [({0, 1}, 2), ({1}, 1 + 1e-9)])
def test_weights_of_the_users_own_need_no_attempt_more(store: Any, who: set[int], factor: float) -> None:
    """Nobody knows what they come to before all have said theirs."""

    def weighted(model: nn.Module, step: Step, rows: torch.Tensor) -> None:
        if step.position % 3 and step.index in who:
            step.weight *= factor
        backward(model, step, rows)

    runs, _ = trained(store, weighted)
    assert [run.positions for run in runs] == [list(range(TOTAL))] * 2


def test_where_a_rank_skips_its_samples_the_mean_is_that_of_the_others(store: Any) -> None:
    """The gradients are on their way before anybody knows."""
    harbour = Harbour(store, 2)

    def rank(number: int) -> nn.Module:
        model, optimizer = build_with_sgd(number)
        for step in DataParallel(Crew(harbour, number), model, optimizer, timeout=TIMEOUT, bucket_bytes=32).steps(
            TOTAL
        ):
            rows = step.shard(rows_at(step.position))
            if (number, step.position) != (1, 3):
                loss_of(model, rows).backward()
        return model

    reference = by_itself(lambda position: BATCH // 2 if position == 3 else BATCH)
    same_as(reference, together([partial(rank, 0), partial(rank, 1)]))
    assert harbour.number == OVERHEAD + TOTAL


def test_a_training_of_one_update_ends_well(store: Any) -> None:
    harbour = Harbour(store, 2)

    def rank(number: int) -> int:
        model, optimizer = build_with_sgd(number)
        trainer = DataParallel(Crew(harbour, number), model, optimizer, timeout=TIMEOUT)
        for step in trainer.steps(1):
            backward(model, step, step.shard(rows_at(0)))
        return trainer.position

    assert together([partial(rank, 0), partial(rank, 1)]) == [1, 1]
    assert harbour.number == OVERHEAD + 1

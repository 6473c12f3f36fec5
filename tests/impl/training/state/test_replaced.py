"""A loop body may put another tensor or module in the place of one, with the same name, type and shape.

It is trained like the one before, by all ranks together.
"""

import copy
from functools import partial
from typing import Any

import pytest
import torch
from torch import nn

from coxless.training import DataParallel, Step
from tests.impl.training.joining import TOTAL, Trained, learn, same, train, train_all
from tests.impl.training.ranks import OVERHEAD, Harbour, build_with_sgd, seeding, together

pytestmark = pytest.mark.usefixtures("loopback")


def replace_weight(trainer: DataParallel) -> None:
    """Another tensor with the same values, for the model and for its optimizer."""
    layer, held = trainer.model[2], trainer.optimizer.param_groups[0]["params"]
    new = nn.Parameter(layer.weight.detach().clone())
    held[next(place for place, each in enumerate(held) if each is layer.weight)] = new
    layer.weight = new


@pytest.mark.slow
@pytest.mark.parametrize("who", [{0, 1}, {1}], ids=["on all ranks", "on one rank"])
@pytest.mark.parametrize("after", [False, True], ids=["before the backward pass", "between two"])
def test_a_parameter_that_was_replaced_is_trained(store: Any, who: set[int], after: bool) -> None:
    """Its gradients were not averaged any more, and the ranks drifted apart without a word."""

    def ranks(who: set[int]) -> list[Trained]:
        def body(trainer: DataParallel, step: Step, rank: int) -> None:
            if after:
                learn(trainer, step, rank)
            if step.position in (0, 4) and rank in who:  # in the first step gradients are sent after the loop body
                kept = trainer.model[2].weight.grad
                replace_weight(trainer)
                trainer.model[2].weight.grad = kept
            learn(trainer, step, rank)

        harbour = Harbour(store, 2)
        trained = together([partial(train, harbour, rank, build_with_sgd, body, bucket_bytes=32) for rank in range(2)])
        assert harbour.number == OVERHEAD + TOTAL, "no attempt more"
        return trained

    assert same(*ranks(who), *ranks(set()))


def test_running_means_of_a_layer_that_was_replaced_are_those_of_one_rank(store: Any) -> None:
    """They were those of each rank by itself: only the layer that had been there at first was looked at."""

    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        with seeding:
            torch.manual_seed(rank)
            model = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4, affine=False), nn.Linear(4, 2))
        return model, torch.optim.SGD(model.parameters(), lr=0.05)

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position == 4:
            trainer.model[1] = nn.BatchNorm1d(4, affine=False)
        learn(trainer, step, rank)

    ranks = train_all(store, 2, make, body)
    assert same(*ranks)
    assert ranks[1].model[1].num_batches_tracked == TOTAL - 4


def test_buffers_that_one_rank_has_loaded_in_the_loop_body_are_not_its_own_alone(store: Any) -> None:
    def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, optimizer = build_with_sgd(rank)
        model.register_buffer("table", torch.zeros(3))
        return model, optimizer

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if (rank, step.position) == (1, 4):
            state = copy.deepcopy(trainer.state_dict())
            state["model"]["table"] += 1
            trainer.load_state_dict(state)
        learn(trainer, step, rank)

    ranks = train_all(store, 2, make, body)
    assert same(*ranks)
    assert ranks[1].model.table.tolist() == [0.0] * 3

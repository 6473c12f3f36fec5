"""Buffers: the same on all ranks, to the bit, and never damaged on the way."""

import copy
import math
from contextlib import suppress
from typing import Any

import pytest
import torch
from torch import nn

from coxless.training import DataParallel, Step
from coxless.training.state.buffers import Snapshot
from coxless.training.state.contents import Contents
from tests.impl.training.joining import TOTAL, Trained, learn, same, train_all, with_a_joiner
from tests.impl.training.ranks import OVERHEAD, Crew, Harbour, break_connection, seeding, together

pytestmark = pytest.mark.usefixtures("loopback")

CONSTANTS = {
    "tenth": torch.full((1000,), 0.1),
    "sixteen": torch.tensor([-65504.0, 65504.0, 6e-8], dtype=torch.float16),
    "subnormal": torch.tensor([1.4e-45, -1.4e-45, -0.0]),
    "mask": torch.tensor([-math.inf, math.inf, math.nan]),
    "turning": torch.polar(torch.ones(7), torch.arange(7.0)),
    "large": torch.tensor([2**62 + 1, -(2**62)]),
    "flags": torch.tensor([True, False]),
    "brain": torch.tensor([0.1], dtype=torch.bfloat16),
}


class Model(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """Buffers of many kinds, a counter that does not persist, and running means."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        with seeding:
            torch.manual_seed(rank)
            self.layers = nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
        for name, value in CONSTANTS.items():
            self.register_buffer(name, value.clone())
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        out: torch.Tensor = self.layers(x)
        return out


def make(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = Model(rank)
    return model, torch.optim.SGD(model.parameters(), lr=0.05)


def test_constants_stay_as_they_are_to_the_bit_whatever_their_type(store: Any) -> None:
    ranks = train_all(store, 3, make)
    assert same(*ranks)
    for rank in ranks:
        for name, value in CONSTANTS.items():
            held = getattr(rank.model, name)
            assert torch.equal(held.reshape(-1).view(torch.uint8), value.reshape(-1).view(torch.uint8)), name


def test_a_counter_that_does_not_persist_goes_on_in_a_rank_that_joins(store: Any) -> None:
    """It fell from 30 to 1 when a rank came back."""
    first, second, third = with_a_joiner(store, make)
    assert isinstance(third, Trained)
    assert same(first, second, third)
    assert third.model.seen.item() == TOTAL
    assert len(third.positions) < TOTAL, "it joined on the way"


def test_buffers_are_those_of_the_first_participant_with_samples(store: Any) -> None:
    """As in DistributedDataParallel.

    Whoever had no samples had no forward pass worth the name: its NaN is nobody else's.
    """

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if rank == 0:
            trainer.model.layers[1].running_mean.fill_(math.nan)
            step.weight = 0
        else:
            trainer.model.seen += rank
            learn(trainer, step, rank)

    ranks = train_all(store, 3, make, body, total=3)
    assert same(*ranks)
    assert [rank.model.seen.item() for rank in ranks] == [2 * 3] * 3
    assert all(rank.model.layers[1].running_mean.isfinite().all() for rank in ranks)


def test_buffers_arrive_where_the_user_sets_the_weights(store: Any) -> None:
    """All but the first rank got zeros, from the second step on."""

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        learn(trainer, step, rank)
        if step.position >= 2:  # until then the buffers go along with the gradients
            step.weight *= 2

    ranks = train_all(store, 2, make, body, total=5)
    assert same(*ranks)
    assert [rank.model.seen.item() for rank in ranks] == [5, 5]


@pytest.mark.slow
def test_a_table_that_grew_on_all_ranks_comes_with_the_state(store: Any) -> None:
    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position >= 2:
            trainer.model.tenth = torch.arange(2000.0)
        learn(trainer, step, rank)

    def quiet(trainer: DataParallel, step: Step, rank: int) -> None:
        body(trainer, step, rank) if rank < 2 else learn(trainer, step, rank)

    first, second, third = with_a_joiner(store, make, quiet)
    assert isinstance(third, Trained)
    assert same(first, second, third)
    assert third.model.tenth.shape == (2000,)


def test_a_failed_step_takes_growth_back_too() -> None:
    model = Model(0)
    before = Snapshot(Contents(model))
    model.tenth = torch.arange(2000.0)
    model.seen = model.seen + 1
    model.turning.mul_(2)
    model.sixteen = model.sixteen.double()
    with torch.inference_mode():  # an evaluation in the loop body
        model.large = model.large - 1
    before.restore()
    assert torch.equal(model.tenth, CONSTANTS["tenth"])
    assert torch.equal(model.turning, CONSTANTS["turning"])
    assert model.sixteen.dtype is torch.float16
    assert torch.equal(model.large, CONSTANTS["large"])
    assert model.seen.item() == 0


def test_a_buffer_with_a_repeated_element_is_in_nobodys_way(store: Any) -> None:
    """To copy into an expanded tensor is an error."""

    def expanded(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
        model, optimizer = make(rank)
        model.register_buffer("ids", torch.tensor([3.0]).expand(4))
        return model, optimizer

    ranks = train_all(store, 2, expanded, total=3)
    assert same(*ranks)


class Cached(nn.Module):  # type: ignore[misc]  # torch's types are not followed
    """Two layers that share a table.

    It is made, and made anew, when a forward pass needs it; an evaluation may be the first.
    """

    def __init__(self, rank: int) -> None:
        super().__init__()
        with seeding:
            torch.manual_seed(rank)
            self.first, self.second = nn.Linear(6, 2), nn.Linear(2, 2)
        for layer in (self.first, self.second):
            layer.register_buffer("table", torch.zeros(1), persistent=False)
        self.second.table = self.first.table

    def need(self, size: int) -> None:
        if len(self.first.table) < size:
            self.first.table = self.second.table = torch.zeros(size)
        if not hasattr(self.first, "mask"):
            self.first.register_buffer("mask", torch.ones(size))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.first.table = self.second.table = self.first.table + 1
        return torch.as_tensor(self.second(self.first(x)) + self.second.table[0] / 1000)


def caching(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    model = Cached(rank)
    return model, torch.optim.SGD(model.parameters(), lr=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("inference", [False, True])
def test_a_table_that_two_layers_share_and_that_came_on_the_way_is_shared_in_a_rank_that_joins(
    store: Any, inference: bool
) -> None:
    """The rank that joined had two tables of its own, or none, and was refused.

    A table that was made in inference mode ended all ranks.
    """

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if step.position == 2:
            with torch.inference_mode(inference):
                trainer.model.need(5)
        learn(trainer, step, rank)

    ranks = with_a_joiner(store, caching, body)
    assert isinstance(ranks[2], Trained)
    assert len(ranks[2].positions) < TOTAL, "it joined after the table had grown"
    assert same(*ranks)
    for rank in ranks:
        assert rank.model.first.table is rank.model.second.table
        assert rank.model.first.table.tolist() == [TOTAL - 2.0] * 5
        assert rank.model.first.mask.tolist() == [1.0] * 5


def test_a_failed_step_leaves_a_shared_table_shared() -> None:
    model = Cached(0)
    before = Snapshot(Contents(model))
    model.need(5)
    model(torch.ones(1, 6))
    before.restore()
    assert model.first.table is model.second.table
    assert model.first.table.tolist() == [0.0]
    model.second.table = torch.ones(5)
    model.first.table += 1
    before.restore()
    assert (model.first.table.tolist(), model.second.table.tolist()) == ([0.0], [0.0])


def test_a_checkpoint_that_is_written_in_the_loop_body_goes_on_as_if_nothing_had_been(store: Any) -> None:
    """It had the weights from before the step, and buffers from within it. So the batch counted twice."""
    kept: dict[int, Any] = {}

    def run(total: int, kept: dict[int, Any], first: Any = None) -> Trained:
        trainer = DataParallel(Crew(Harbour(store, 1), 0), *make(0))
        if first is not None:
            trainer.load_state_dict(first)
        for step in trainer.steps(total):
            learn(trainer, step, 0)
            kept[step.position] = copy.deepcopy(trainer.state_dict())
        return Trained(0, trainer)

    whole = run(6, kept)
    assert same(whole, run(6, {}, kept[3]))
    assert whole.model.seen.item() == 6


def test_a_step_that_is_rolled_back_frees_its_gradients(store: Any) -> None:
    """A handler of an error such as a lack of memory needs that memory."""
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *make(0))
    with suppress(KeyError):
        for step in trainer.steps(2):
            learn(trainer, step, 0)
            assert any(each.grad is not None for each in trainer.model.parameters())
            raise KeyError
    assert all(each.grad is None for each in trainer.model.parameters())


@pytest.mark.parametrize("by_error", [True, False], ids=["by an exception", "by break"])
def test_what_is_done_to_the_buffers_after_a_loop_was_left_stays(store: Any, by_error: bool) -> None:
    """An exception rolls its step back at once, and a `break` rolls nothing back. The next loop does neither."""
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *make(0))

    def run(total: int, stop_at: int = -1) -> None:
        with suppress(KeyError):
            for step in trainer.steps(total):
                learn(trainer, step, 0)
                if step.position == stop_at and by_error:
                    raise KeyError
                if step.position == stop_at:
                    break

    stays = 0 if by_error else 1
    run(2)
    checkpoint = copy.deepcopy(trainer.state_dict())
    run(9, stop_at=5)
    assert trainer.model.seen.item() == 5 + stays
    trainer.model.seen += 100  # as an evaluation would that computes the means anew
    run(7, stop_at=6)
    assert trainer.model.seen.item() == 106 + 2 * stays
    trainer.load_state_dict(checkpoint)
    run(4)
    assert trainer.model.seen.item() == 4


def test_a_checkpoint_loaded_in_the_loop_body_is_what_a_failed_step_goes_back_to(store: Any) -> None:
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *make(0))
    checkpoint = copy.deepcopy(trainer.state_dict())
    checkpoint["buffers"]["seen"] += 50
    fails = iter([True])
    trainer.local("fails")
    for step in trainer.steps(3):
        if step.position == 1 and next(fails, False):
            trainer.load_state_dict({**checkpoint, "position": 1})
            learn(trainer, step, 0)
            break_connection(trainer)
        else:
            learn(trainer, step, 0)
    assert trainer.model.seen.item() == 50 + 2


def test_a_rank_that_skips_its_samples_does_not_count(store: Any) -> None:
    """A rank may run out of memory, catch that, and go on with the next batch.

    The update of the others was made smaller by its share, and the running means were those of its failed forward pass.
    """

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        if rank == 0 and step.position == 1:
            step.shard(torch.arange(30))
            trainer.model.layers[1].running_mean.fill_(1e6)
            return
        learn(trainer, step, rank)

    def says_so(trainer: DataParallel, step: Step, rank: int) -> None:
        body(trainer, step, rank)
        if rank == 0 and step.position == 1:
            step.weight = 0

    def two(body: Any) -> list[Trained]:
        return train_all(store, 2, make, body, total=3)

    assert same(*two(body), *two(says_so))


def test_an_iteration_in_which_nobody_has_samples_is_committed_and_changes_nothing(store: Any) -> None:
    """All ranks skip a batch: everybody died of it."""
    states: dict[int, list[bytes]] = {0: [], 1: []}

    def body(trainer: DataParallel, step: Step, rank: int) -> None:
        states[rank].append(
            b"".join(t.numpy().tobytes() for t in trainer.model.state_dict().values() if t.dtype == torch.float32)
        )
        learn(trainer, step, rank)
        if step.position == 2:
            step.weight = 0

    harbour = Harbour(store, 2)

    def scheduled(rank: int) -> Trained:
        crew = Crew(harbour, rank)
        model, optimizer = make(rank)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        trainer = DataParallel(crew, model, optimizer, scheduler)
        for step in trainer.steps(5):
            body(trainer, step, rank)
        return Trained(rank, trainer)

    ranks = together([lambda: scheduled(0), lambda: scheduled(1)])
    assert same(*ranks)
    assert states[0] == states[1]
    assert states[0][2] == states[0][3] != states[0][4]
    assert harbour.number == OVERHEAD + 5, "no iteration failed"
    assert ranks[0].trainer.scheduler.last_epoch == 4
    assert ranks[0].model.seen.item() == 4

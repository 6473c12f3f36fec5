"""A rank joins a training whose state is large."""

import mmap
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from coxless.errors import CollectiveError
from coxless.protocol.notes import OPTIMIZER_SIZES
from coxless.training import DataParallel, EpochGroup
from coxless.training.state.delta import base, memory, replica
from coxless.training.state.delta.replica import SizeHints
from tests.impl.training.joining import TOTAL, Trained, same, with_a_joiner
from tests.impl.training.ranks import Crew, Harbour, build

pytestmark = pytest.mark.usefixtures("loopback", "as_if_large")

FROZEN = 40_000
"""Bytes."""


def with_a_frozen_body(rank):
    model, optimizer = build(rank)
    model.register_parameter("body", nn.Parameter(torch.arange(FROZEN / 4), requires_grad=False))
    return model, optimizer


def to_the_joiner(traffic):
    return {source: size for (source, to), size in traffic.items() if to == 2}


@pytest.fixture(autouse=True)
def fewer_windows(as_if_large, monkeypatch):
    monkeypatch.setattr("coxless.training.state.delta.schedule.WINDOW_BYTES", 1 << 20)


@pytest.mark.slow
def test_a_frozen_body_that_the_joiner_has_built_does_not_travel(store, traffic):
    assert same(*with_a_joiner(store, with_a_frozen_body))
    assert to_the_joiner(traffic).keys() == {0, 1}
    assert sum(traffic.values()) < FROZEN / 10


@pytest.mark.slow
def test_a_frozen_weight_that_the_holders_have_written_through_data_travels(store):
    def body(trainer, step, rank):
        trainer.model(torch.ones(1, 6)).sum().backward()

    def prepare(trainer):
        trainer.optimizer.register_step_post_hook(lambda *_: trainer.model.body.data[7777:7778].add_(1))

    ranks = with_a_joiner(store, with_a_frozen_body, body, prepare=prepare)
    assert same(*ranks)
    assert ranks[2].model.body[7777] == 7777 + TOTAL


@pytest.mark.slow
@pytest.mark.parametrize("who", [0, 1, 2], ids=["the source", "the second holder", "the joiner"])
def test_a_transfer_that_breaks_half_way_is_repeated_and_costs_no_holder_an_update(store, monkeypatch, who):
    start, calls = EpochGroup.start_all_to_all, Counter()

    def breaks(group, *arguments):
        calls[group.size, group.index] += 1
        if (group.size, group.index) == (3, who) and calls[3, who] == 4:
            group.close()
            raise CollectiveError("cut")
        start(group, *arguments)

    monkeypatch.setattr(EpochGroup, "start_all_to_all", breaks)
    ranks = with_a_joiner(store, build)
    assert all(isinstance(rank, Trained) for rank in ranks), ranks
    assert ranks[who].failed == ["cut"]
    assert ranks[0].positions == ranks[1].positions == list(range(1, TOTAL + 1))
    assert same(*ranks)
    moments = [[each["exp_avg_sq"].tolist() for each in rank.trainer.optimizer.state.values()] for rank in ranks]
    assert moments[0] == moments[2]


def test_a_registered_object_that_clears_itself_before_it_loads_gets_the_values(store):
    class Total:
        def __init__(self):
            self.sums = torch.ones(40)

        def state_dict(self):
            return {"sums": self.sums}

        def load_state_dict(self, state):
            self.sums.zero_().add_(state["sums"])

    totals = []

    def prepare(trainer):
        totals.append(Total())
        trainer.register("total", totals[-1])

    assert same(*with_a_joiner(store, build, prepare=prepare))
    assert [each.sums.tolist() for each in totals] == [[1.0] * 40] * 3


def test_before_it_is_admitted_a_rank_hashes_its_state_and_touches_the_memory_for_the_moments(store, monkeypatch):
    monkeypatch.setattr(replica, "RESERVE_FROM_BYTES", 100)
    monkeypatch.setattr(replica.pace, "LARGEST_QUANTUM", 1 << 16)
    crew = Crew(Harbour(store, 1), 0)
    trainer = DataParallel(crew, *build(0))
    for _ in trainer.steps(2):
        trainer.model(torch.ones(1, 6)).sum().backward()
    assert crew.published(OPTIMIZER_SIZES) == "192x2"  # Adam's two moments of the 8 x 6 weights

    joiner = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    prepared = replica.prepared(joiner._driver.state, SizeHints(crew))
    monkeypatch.setattr(base, "checksum", None)
    touched = {room.data_ptr() for room in prepared.reserve._rooms[192]}
    taken = [prepared.reserve.take((8, 6), torch.float32, "cpu") for _ in range(2)]
    assert {(each.data_ptr(), each.shape) for each in taken} == {(address, (8, 6)) for address in touched}
    weight = ("model", "0.weight")
    assert len({prepared.checksum(weight, piece) for piece in base.cut(0, torch.float32, (8, 6), 64)}) == 4


@pytest.mark.parametrize(("frozen", "gradients"), [((), [192, 64]), (("0.weight",), [64])])
def test_it_holds_memory_for_its_first_gradients_unless_the_transfer_needs_more(store, monkeypatch, frozen, gradients):
    for module in (replica, memory):
        monkeypatch.setattr(module, "RESERVE_FROM_BYTES", 64)
    monkeypatch.setattr(replica.pace, "LARGEST_QUANTUM", 1 << 16)
    crew, (model, optimizer) = Crew(Harbour(store, 1), 0), build(0)
    for name in frozen:
        model.get_parameter(name).requires_grad_(False)
    reserve = replica.prepared(DataParallel(crew, model, optimizer)._driver.state, SizeHints(crew)).reserve
    reserve.keep_only([1 << 16])
    reserve.take((1 << 16,), torch.uint8, "cpu")
    reserve.take((), torch.float32, "cpu")
    assert [room.nbytes - mmap.PAGESIZE for room in reserve._held] == gradients
    reserve.take((8, 6), torch.float32, "cpu")
    assert reserve._held == []


@pytest.mark.parametrize("text", ["", "junk", "-5x3", f"{1 << 46}x99", "4194304x"])
def test_a_hint_that_makes_no_sense_reserves_nothing(store, text):
    crew = Crew(Harbour(store, 1), 0)
    crew.publish(OPTIMIZER_SIZES, text)
    assert not SizeHints(crew).read()


def test_the_hint_follows_an_optimizer_whose_state_grows_or_shrinks(store, monkeypatch):
    monkeypatch.setattr(replica, "RESERVE_FROM_BYTES", 100)
    hints = SizeHints(Crew(Harbour(store, 1), 0))
    for position, nbytes in ((1, 400), (2, 800), (4, 200)):
        optimizer = SimpleNamespace(state={"weight": {"moment": torch.empty(nbytes, dtype=torch.uint8)}})
        hints.publish(SimpleNamespace(position=position, optimizer=optimizer))
        assert hints.read() == {nbytes: 1}

"""What training is made of: dividing data, moving the state, averaging. On real Gloo groups over a real TCPStore."""

import math
from typing import Any

import pytest
import torch
from torch import nn

from coxless.training import (
    Background,
    EpochGroup,
    average_gradients,
    batch_at,
    broadcast_state,
    generator,
    pack,
    shard,
    unpack,
)
from coxless.training.data.generators import Generators, generators_kept
from coxless.training.group.bucket import buckets
from tests.impl.training.ranks import seeding, with_groups

pytestmark = pytest.mark.usefixtures("loopback")

# --- sharding


def test_every_pass_uses_every_sample_once() -> None:
    stream = torch.cat([batch_at(position, samples=10, batch_size=7, seed=3) for position in range(30)])
    for start in range(0, 210, 10):
        assert sorted(stream[start : start + 10].tolist()) == list(range(10))
    assert batch_at(0, samples=3, batch_size=10).numel() == 10


def test_shards_make_up_the_batch() -> None:
    batch = torch.arange(7)
    for size in range(1, 10):
        parts = [shard(batch, index, size) for index in range(size)]
        assert torch.equal(torch.cat(parts), batch)
        assert max(map(len, parts)) - min(map(len, parts)) <= 1
    with pytest.raises(ValueError, match=r"0\.\.2"):
        shard(batch, 3, 3)


def test_the_order_is_another_one_for_each_seed_and_each_pass() -> None:
    passes = [
        batch_at(position, samples=100, batch_size=100, seed=seed).tolist() for seed in (3, 4) for position in (0, 1)
    ]
    assert len({tuple(order) for order in passes}) == 4
    with pytest.raises(ValueError, match="position -1, samples 100 and batch_size 1 do not describe a batch"):
        batch_at(-1, samples=100, batch_size=1)


def test_the_seeded_global_generator_repeats_itself_and_not_the_scripts_own():
    torch.manual_seed(0)
    generators, draws = Generators(torch.device("cpu")), []
    with generators_kept():
        for position in (3, 4, 3):
            generators.seed(position)
            draws.append(torch.rand(4).tolist())
    assert draws[0] == draws[2] != draws[1]
    assert draws[0] != torch.rand(4, generator=generator(0, 3)).tolist()


def test_generator_depends_only_on_its_arguments() -> None:
    assert torch.equal(torch.rand(3, generator=generator(1, 2, 0)), torch.rand(3, generator=generator(1, 2, 0)))
    assert not torch.equal(torch.rand(3, generator=generator(1, 2, 0)), torch.rand(3, generator=generator(1, 20)))


# --- state as plain numbers


def test_state_survives_packing() -> None:
    model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
    optimizer = torch.optim.AdamW(model.parameters(), betas=(0.8, 0.99))
    model(torch.ones(4, 3)).sum().backward()
    optimizer.step()
    tree = {
        "o": optimizer.state_dict(),
        "m": model.state_dict(),
        "n": [None, True, 0.1, "é"],
        "e": torch.empty(0),
        "b": torch.tensor(True),
    }
    again = unpack(*pack(tree))
    assert again["o"]["param_groups"] == tree["o"]["param_groups"]
    assert again["o"]["state"].keys() == tree["o"]["state"].keys()
    assert again["n"] == tree["n"]
    torch.optim.AdamW(model.parameters()).load_state_dict(again["o"])


def test_foreign_things_are_refused() -> None:
    with pytest.raises(TypeError, match="Linear cannot be sent"):
        pack({"model": nn.Linear(1, 1)})
    with pytest.raises(ValueError, match="not the shape"):
        unpack('{"reduce": []}', [])
    with pytest.raises(ValueError, match="more tensors"):
        unpack('{"tensor": ["float32", 1]}', [])


@pytest.mark.slow
def test_state_arrives_bit_identical(store: Any) -> None:
    tree = {
        "half": torch.randn(5).half(),
        "strided": torch.randn(4, 6).T,
        "empty": torch.empty(0, 3),
        "one": torch.tensor(7),
        "n": (1, 2.5),
    }
    received = with_groups(store, 3, lambda group: broadcast_state(group, tree if group.index == 1 else None, 1))
    for state in received:
        assert state["n"] == (1, 2.5)
        for name in ("half", "strided", "empty", "one"):
            assert torch.equal(state[name], tree[name])
            assert state[name].dtype == tree[name].dtype


# --- averaging


def test_average_is_the_gradient_of_the_whole_batch(store: Any) -> None:
    torch.manual_seed(0)
    x, y = torch.randn(10, 4), torch.randn(10, 3)

    def gradients(index: int, size: int, group: EpochGroup | None) -> list[torch.Tensor | None]:
        with seeding:
            torch.manual_seed(1)
            model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))
            unused = nn.Linear(2, 2)
        rows = shard(torch.arange(10), index, size)
        nn.functional.mse_loss(model(x[rows]), y[rows]).backward()
        parameters = [*model.parameters(), *unused.parameters()]
        if group is not None:
            average_gradients(group, parameters, len(rows), bucket_bytes=64)
        return [parameter.grad for parameter in parameters]

    whole = gradients(0, 1, None)
    results = with_groups(store, 4, lambda group: gradients(group.index, 4, group))
    for result in results:
        for got, first, want in zip(result, results[0], whole, strict=True):
            if want is None:
                assert got is None
            else:
                assert torch.equal(got, first)
                torch.testing.assert_close(got, want)


def test_an_empty_shard_counts_for_nothing(store: Any) -> None:
    def body(group: EpochGroup) -> torch.Tensor | None:
        parameter = nn.Parameter(torch.zeros(3))
        empty = group.index == 1
        parameter.grad = torch.full((3,), float("nan") if empty else 4.0)
        average_gradients(group, [parameter], 0 if empty else 5)
        return parameter.grad

    for gradient in with_groups(store, 2, body):
        assert torch.equal(gradient, torch.full((3,), 4.0))


def test_where_nobody_has_samples_no_gradient_is_left(store: Any) -> None:
    def body(group: EpochGroup) -> tuple[float, torch.Tensor | None]:
        parameter = nn.Parameter(torch.zeros(1))
        parameter.grad = torch.ones(1)
        return average_gradients(group, [parameter], 0), parameter.grad

    assert with_groups(store, 2, body) == [(0.0, None)] * 2


@pytest.mark.parametrize("weight", [math.nan, math.inf, -1])
def test_weights_are_checked(weight: float) -> None:
    lone = EpochGroup(None, 0, 1, watch=lambda: None, background=Background())
    with pytest.raises(ValueError, match=f"weight {weight} is not a finite number of 0 or more"):
        average_gradients(lone, [nn.Parameter(torch.zeros(1))], weight)


def test_a_parameter_that_only_ranks_without_samples_have_a_gradient_of_keeps_none(store: Any) -> None:
    """Zeros in its place would move it all the same, by weight decay and momentum."""

    def body(group: EpochGroup) -> list[torch.Tensor | None]:
        used, unused = nn.Parameter(torch.zeros(2)), nn.Parameter(torch.zeros(2))
        used.grad = torch.ones(2)
        if group.index == 0:
            unused.grad = torch.ones(2)
        average_gradients(group, [used, unused], group.index)
        return [used.grad, unused.grad]

    for used, unused in with_groups(store, 2, body):
        assert torch.equal(used, torch.ones(2))
        assert unused is None


def test_participants_with_other_parameters_are_told_and_exchange_nothing(store: Any) -> None:
    shapes = [[(3,), (2,)], [(3,), (2,)], [(2,), (3,)]]

    def body(group: EpochGroup) -> None:
        average_gradients(group, [nn.Parameter(torch.zeros(shape)) for shape in shapes[group.index]], 1)

    for error in with_groups(store, 3, body):
        assert type(error) is ValueError
        assert str(error).startswith("participant 2 averages other parameters than participant 0")


@pytest.mark.slow
def test_buckets_are_of_one_type_and_no_larger_than_they_may_be() -> None:
    single, double = torch.zeros(2), torch.zeros(1, dtype=torch.float64)
    order = [single, single, single, double, double, torch.zeros(9), single, single]
    found = [[(tensor.dtype, tensor.numel()) for tensor in bucket] for bucket in buckets(order, 16)]
    s, d = (torch.float32, 2), (torch.float64, 1)
    assert found == [[s, s], [s], [d, d], [(torch.float32, 9)], [s, s]]

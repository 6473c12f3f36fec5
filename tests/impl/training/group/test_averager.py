"""The `Averager` by its values, on real Gloo groups: a retry after a failure, early averages, and finite gradients."""

import math

import pytest
import torch
from torch import nn

from coxless.training import Background, CollectiveError, Step, open_group
from coxless.training.group.gradients import all_finite
from coxless.training.state.training_state import TrainingState
from coxless.training.update import Averager
from tests.impl.training.ranks import TIMEOUT, Iteration, Member, X, Y, seeding, with_groups

pytestmark = pytest.mark.usefixtures("loopback")


class Rank:
    """A model with buffers, a frozen parameter, an unused one and a transposed one, in several buckets."""

    def __init__(self, group, dtype=torch.float32, **options):
        with seeding:
            torch.manual_seed(0)
            self.model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Linear(8, 2)).to(dtype)
        self.model[0].bias.requires_grad_(False)
        self.model[2].weight = nn.Parameter(self.model[2].weight.detach().t())
        self.model.unused = nn.Parameter(torch.ones(3, dtype=dtype))
        self.state = TrainingState(self.model, torch.optim.SGD(self.model.parameters(), lr=0.1), None)
        self.dtype, self.options = dtype, options
        self.join(group)

    def join(self, group):
        self.group = group
        self.averager = Averager(group, self.state, device=torch.device("cpu"), bucket_bytes=128, **self.options)

    def begin(self, *, set_to_none=True):
        self.model.zero_grad(set_to_none=set_to_none)
        members = tuple(Member(rank, 1, "x") for rank in range(self.group.size))
        self.step = Step(0, Iteration(1, "e", members, self.group.index, (True,) * len(members), True, False))
        self.before = self.state.buffers_now()
        self.averager.begin(self.step, None, self.before)

    def backward(self, first=0):
        rows = self.step.shard(torch.arange(first, first + 11))  # uneven for 2 and for 3 ranks
        nn.functional.mse_loss(self.model(X[rows].to(self.dtype)), Y[rows].to(self.dtype)).backward()

    def warm_up(self, steps=3):
        for _ in range(steps):
            self.begin()
            self.backward()
            self.averager.average()

    def gradients(self):
        return values(parameter.grad for parameter in self.state.parameters())

    def held(self):
        return self.gradients(), values(self.model.buffers())


def values(tensors):
    return [None if tensor is None else tensor.tolist() for tensor in tensors]


def run(store, size, body):
    results = with_groups(store, size, body)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("trouble", ["bucket", "buffers", "bucket, gradients zeroed in place", "bucket, rank 0 skips"])
def test_a_failed_average_keeps_what_is_own_and_its_retry_has_the_bits_of_the_steady_state(store, size, trouble):
    def last_step(rank):
        rank.warm_up()
        rank.begin(set_to_none="in place" not in trouble)
        if "skips" in trouble and rank.group.index == 0:
            rank.step.shard(torch.arange(11))
        else:
            rank.backward(11)
        if trouble == "buffers":  # one that no step before has changed needs a broadcast of its own
            rank.model[1].constant += 1 + rank.group.index

    def make(group):
        rank = Rank(group)
        rank.model[1].register_buffer("constant", torch.zeros(2))
        rank.state = TrainingState(rank.model, rank.state.optimizer, None)
        rank.join(group)
        last_step(rank)
        return rank

    def body(group):
        steady = make(group)
        expected = steady.averager.average(), steady.held()

        rank = make(group)
        own, finish, calls = rank.held(), group.finish, []

        def fail():
            finish()
            calls.append(None)
            if len(calls) == (2 if trouble == "buffers" else 1):
                raise CollectiveError("a rank is gone")

        group.finish = fail
        with pytest.raises(CollectiveError, match="a rank is gone"):
            rank.averager.average()
        assert rank.held() == own
        rank.averager.close()
        new = open_group(store, "f", group.index, size, watch=lambda: None, background=Background(), timeout=TIMEOUT)
        rank.join(new)
        rank.averager.begin(rank.step, None, rank.before)
        assert (rank.averager.average(), rank.held()) == expected
        return expected

    first, *others = run(store, size, body)
    assert all(other == first for other in others)


@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 3])
@pytest.mark.parametrize("reduce_dtype", [None, torch.bfloat16])
def test_an_early_average_copies_the_means_and_keeps_them(store, steps, reduce_dtype):
    def body(group):
        late, early = Rank(group, reduce_dtype=reduce_dtype), Rank(group, reduce_dtype=reduce_dtype)
        for rank in late, early:
            rank.warm_up(steps)
            rank.begin()
            rank.backward()
            if group.index == 1:
                rank.model[3].bias.grad = None
            own = rank.model[0].weight.grad
            rank.averager.average(early=rank is early)
        assert early.gradients() == late.gradients()
        assert early.model[0].weight.grad is own
        assert early.model[2].weight.grad.stride() == early.model[2].weight.stride()
        nn.utils.clip_grad_norm_(early.model.parameters(), 1e-3)
        early.backward(11)
        means = early.averager.means()
        early.averager.close()
        assert values(means) == late.gradients() != early.gradients()
        assert sum(mean is None for mean in means) == 2

    run(store, 2, body)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("early", [True, False])
def test_a_further_average_adds_the_mean_of_what_is_new(store, size, early):
    def body(group):
        rank, parts = Rank(group), []
        for first in 0, 11:
            rank.begin()
            rank.backward(first)
            rank.averager.average()
            parts.append(rank.model[3].weight.grad.clone())
        for _ in range(2):
            rank.begin()
            rank.backward()
            rank.averager.average(early=early)
            rank.backward(11)
            rank.averager.begin(rank.step, None, rank.before)
            rank.averager.average(early=early)
            torch.testing.assert_close(rank.model[3].weight.grad, sum(parts))
            assert values(rank.averager.means()) == rank.gradients()

    run(store, size, body)


@pytest.mark.parametrize("steps", [0, 3])
def test_all_learn_whether_an_update_is_early_empty_and_agreed(store, steps):
    def body(group):
        told, top = [], 2**32 - 1
        for early, settings, backward, weight in [
            (False, top, True, 1),
            (group.index == 1, top - group.index, True, 1),
            (False, 0, group.index == 1, 1),
            (False, 0, False, 1),
            (False, 0, False, 0),
        ]:
            rank = Rank(group)
            rank.warm_up(steps)
            rank.begin()
            rank.step.weight = weight
            if backward:
                rank.backward()
            update = rank.averager.average(early=early, settings=settings)
            told.append((update.early, update.empty, update.agreed))
        return told

    plain = (False, False, True)
    assert run(store, 2, body) == 2 * [[plain, (True, False, False), plain, (False, True, True), plain]]


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("early", [True, False])
def test_finite_is_about_the_gradients_as_they_are_now(store, size, early):
    def body(group):
        rank = Rank(group)
        assert rank.averager.finite()
        for value in 1.0, math.nan, 3e38, -math.inf, 1.0:
            rank.begin()
            rank.backward()
            if group.index == 0:
                rank.model[0].weight.grad.fill_(value)
            assert rank.averager.finite() == (group.index > 0 or math.isfinite(value))
            rank.averager.average(early=early)
            assert rank.averager.finite() == math.isfinite(value)
        rank.model[3].bias.grad = torch.full((2,), math.inf)
        assert not rank.averager.finite()

    run(store, size, body)


def test_a_mean_that_overflows_only_in_the_type_of_its_parameter_is_not_finite(store):
    def body(group):
        rank = Rank(group, torch.float16, reduce_dtype=torch.bfloat16)
        rank.begin()
        rank.model[3].bias.grad = torch.full((2,), 65504.0, dtype=torch.float16)  # 65536 as bfloat16
        rank.averager.average()
        return rank.averager.finite()

    assert run(store, 2, body) == [False, False]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64])
@pytest.mark.parametrize("length", [3, 200_001])
def test_the_largest_values_are_finite_and_a_single_other_one_is_found(dtype, length):
    large = torch.full((length,), torch.finfo(dtype).max, dtype=dtype)
    tensors = [torch.ones(2, dtype=torch.float16), None, large.clone(), large, torch.empty(0, dtype=torch.float64)]
    assert all_finite(tensors)
    for place in 0, length // 2, -1:
        for bad in math.nan, math.inf, -math.inf:
            large[place] = complex(0, bad) if dtype.is_complex else bad
            assert not all_finite(tensors)
        large[place] = 0

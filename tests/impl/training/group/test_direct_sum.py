"""The sum in one round of messages, on real Gloo groups."""

from functools import reduce
from typing import Any

import pytest
import torch

from coxless.training import CollectiveError, EpochGroup
from coxless.training.group.direct_sum import DirectSum, suits
from tests.impl.training.ranks import with_groups

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_all_get_the_bits_of_a_sum_in_their_order_step_after_step(store: Any, dtype: torch.dtype, size: int) -> None:
    steps = torch.randn(2, size, 101, dtype=dtype, generator=torch.Generator().manual_seed(0))

    def body(group: EpochGroup) -> list[object]:
        tensor, sums = torch.empty(101, dtype=dtype), []
        direct = group.direct_sum(tensor)
        assert direct is not None
        for rows in steps:
            tensor.copy_(rows[group.index])
            group.start_direct(direct)
            group.finish()
            sums.append(tensor.tolist())
        return sums

    assert with_groups(store, size, body) == size * [[reduce(torch.add, rows).tolist() for rows in steps]]


def test_nobody_gets_a_sum_without_a_participant(store: Any) -> None:
    def body(group: EpochGroup) -> None:
        direct = group.direct_sum(torch.ones(5))
        assert direct is not None
        group.all_reduce(torch.ones(1))  # all are connected
        if group.index == 1:
            group.close()
        with pytest.raises(CollectiveError):  # noqa: PT012  (Gloo notices it in either call)
            group.start_direct(direct)
            group.finish()

    with_groups(store, 2, body)


def test_large_tensors_and_large_groups_take_the_ring() -> None:
    assert suits(torch.empty(1000), 8)
    assert not suits(torch.empty(1000), 9)
    assert not suits(torch.empty(100_000), 2)


def test_one_of_two_participants_sends_its_tensor_without_a_copy() -> None:
    tensor = torch.ones(5)
    assert DirectSum(tensor, 0, 2).sent.data_ptr() == tensor.data_ptr()

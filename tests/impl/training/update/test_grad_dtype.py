"""The mean gradient has the dtype and the precision that `Tensor.grad_dtype` asks for."""

import pytest
import torch
from torch import nn

from coxless.training import DataParallel
from tests.impl.training.ranks import TIMEOUT, on_ranks

pytestmark = pytest.mark.usefixtures("loopback")
FINE = 1 + 2**-12  # bfloat16 rounds it to 1


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize("reduce_dtype", [None, torch.float32])
def test_each_mean_keeps_the_dtype_of_its_gradients_also_on_a_rank_without_samples(store, early, reduce_dtype):
    allowed = [torch.float32, torch.bfloat16, None, None, torch.float32]
    given = [torch.float32, torch.bfloat16, torch.float32, torch.bfloat16, torch.float32]

    def rank(number, crew):
        model, seen = nn.ParameterList(torch.zeros(3, dtype=torch.bfloat16) for _ in allowed), []

        class Recorder(torch.optim.SGD):
            def step(self):
                seen.append([each.grad.clone() for each in model])

        trainer = DataParallel(crew, model, Recorder(model.parameters()), reduce_dtype=reduce_dtype, timeout=TIMEOUT)
        for step in trainer.steps(4):
            rows = step.shard(torch.arange(2))
            for each, dtype, own in zip(model, allowed, given, strict=True) if step.position else ():
                each.grad_dtype = dtype  # the buckets exist by now
                each.grad = torch.full((3,), FINE, dtype=own) if len(rows) else None
            if not step.position:
                sum(each.sum() for each in model).backward()
            if early:
                step.average()
        return seen[1:]

    for seen in on_ranks(store, rank, size=3):
        torch.testing.assert_close(seen, [[torch.full((3,), FINE, dtype=each) for each in given]] * 3, rtol=0, atol=0)

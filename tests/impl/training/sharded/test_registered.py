"""Sharded modules beside the model, and subclasses of Tensor in sharded optimizer state."""

from types import SimpleNamespace

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from coxless.training import DataParallel
from tests.impl.training.sharded.test_refusals import crew, layers, sgd  # noqa: F401


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_registered_module_is_resharded_after_each_forward_pass(crew, is_wrapped):  # noqa: F811
    mesh, sharded = crew.device_mesh("cpu"), []
    model, average = (fully_shard(layers(), mesh=mesh) for _ in range(2))

    def look(event="applied", *_):
        if event == "applied":
            sharded.append(all(isinstance(each, DTensor) for each in average.parameters()))

    trainer = DataParallel(crew, model, sgd(model.parameters()), observer=look)
    holder = SimpleNamespace(module=average, state_dict=average.state_dict, load_state_dict=average.load_state_dict)
    trainer.register("average", holder if is_wrapped else average)
    for _ in trainer.steps(2):
        trainer.evaluate(lambda batch: average(batch).sum(), torch.ones(3, 4), batch_size=2)
        look()
        with torch.no_grad():
            target = average(torch.ones(1, 4))
        (model(torch.ones(1, 4)) - target).sum().backward()
    assert sharded == [True] * 4

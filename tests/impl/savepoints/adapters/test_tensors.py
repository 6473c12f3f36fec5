"""Flat shards, subclasses of Tensor, and the devices to which tensors return."""

import itertools
import math
from types import SimpleNamespace

import pytest
import torch
from torch.testing._internal.two_tensor import TwoTensor

from coxless._internal.pytorch.dtensors import flat_shard
from coxless.savepoints.rank.state.tensors import Saved
from coxless.savepoints.shards import blocks_of
from coxless.savepoints.trees import SHARED, described
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, seed, untracked


@pytest.mark.parametrize("shape", [(), (5,), (3, 4), (3, 2, 3)])
def test_the_blocks_of_flat_shards_cover_the_tensor_once_wherever_it_is_cut(shape):
    padded = torch.arange(1.0, math.prod(shape) + 3)
    for cuts in itertools.combinations_with_replacement(range(len(padded)), 2):
        pieces, whole = padded.tensor_split(cuts), torch.zeros(shape)
        shards = {rank: described("", flat_shard(each, shape, range(3)), rank, 0) for rank, each in enumerate(pieces)}
        for block in blocks_of(shards[0].dtensor, shards):
            box = tuple(slice(at, at + size) for at, size in zip(block.offsets, block.sizes, strict=True))
            whole[box] += block.cut(pieces[block.stored.owner])
        assert torch.equal(whole, padded[:-2].view(shape))


def test_a_parameter_that_wraps_other_tensors_resumes(verdicts, warned):
    def script(track, fault):
        seed()
        model = torch.nn.ParameterList([TwoTensor(torch.randn(3), torch.randn(3))])
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        for step in track(model, optimizer).range(4):
            (model[0] * torch.randn(3)).square().sum().backward()  # the gradient, a TwoTensor too, is never cleared
            optimizer.step()
            if step == 2:
                fault()
        return model[0].a.tolist(), model[0].b.tolist()

    assert disturbed(script) == script(untracked, calm)
    assert (verdicts, warned()) == (["exact"], [])


@pytest.mark.parametrize(
    ("then", "now", "moves"),
    [
        (["cuda:5"], ["cuda:1"], {"cuda:5": "cuda:1", "cpu": "cpu", "cuda:7": "cuda:1"}),
        (["cuda:2", "cpu", "cuda:3"], ["cuda:0", "cpu", "cuda:1"], {"cuda:2": "cuda:0", "cuda:3": "cuda:1"}),
        (["cuda:0"], ["cuda:0"], {"cuda:1": "cuda:1"}),
    ],
)
def test_a_tensor_follows_the_parameters_to_another_gpu_at_the_same_world_size(then, now, moves, monkeypatch):
    views, asked = {each: torch.zeros(1) for each in (*then, *moves)}, []
    stored = {id(view): described(name, view, 0, 0)._replace(device=name) for name, view in views.items()}
    saved = Saved({SHARED: {"parameters": {each: views[each] for each in then}}}, stored)
    saved.use_meshes_of([SimpleNamespace(device=each) for each in now])
    monkeypatch.setattr(torch, "empty_like", lambda view, device: asked.append(device) or view.clone())
    saved.copied([views[each] for each in moves])
    assert asked == list(moves.values())

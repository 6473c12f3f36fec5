"""What a rank has for itself at a savepoint: generators and buffers."""

import random

import numpy as np
import pytest
import torch
from torch import nn

from coxless.errors import StateMismatchError
from coxless.training.elastic import generators
from coxless.training.elastic.buffers import Buffers
from coxless.training.state.transfer import digest_of, pack, unpack


def sent(tree):
    shape, tensors = pack(tree)
    return unpack(shape, [tensor.clone() for tensor in tensors])


def size_of(tree):
    return sum(tensor.nbytes for tensor in pack(tree)[1])


def draws():
    return torch.randn(3).tolist(), random.gauss(0, 1), random.random(), np.random.randn(), np.random.rand()


def test_generators_draw_the_same_numbers_again_even_half_way_through_a_pair_of_normals():
    draws()
    tree = sent(generators.capture())
    expected = draws()
    draws()
    generators.restore(tree)
    assert draws() == expected


@pytest.mark.parametrize("draw", [random.random, np.random.rand, np.random.randn])
def test_each_single_draw_shows_in_the_next_capture(draw):
    for _ in range(700):  # beyond the 624 words of a Mersenne Twister
        tree, expected = generators.capture(), draw()
        generators.capture()
    generators.restore(tree)
    assert draw() == expected
    assert len({digest_of(generators.capture()) for _ in range(4) if draw() is not None}) == 4


def model():
    net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    net.register_buffer("table", torch.randn(200, 200), persistent=False)
    net.register_buffer("cache", None)
    return net


def equal_buffers(one, other):
    one, other = dict(one.named_buffers()), dict(other.named_buffers())
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)


@pytest.mark.parametrize("has_private", [True, False])
def test_a_new_model_gets_all_buffers_but_a_large_constant_is_not_private(has_private):
    old, new = model(), model()
    old(torch.randn(8, 4))
    old.cache = torch.arange(3)
    snapshot = Buffers(old).snapshot()
    Buffers(new).restore(sent(snapshot.shared), sent(snapshot.private) if has_private else None)
    assert equal_buffers(old, new)
    assert size_of(snapshot.private) < 200


def test_a_snapshot_undoes_what_came_after_it():
    net = model()
    table, buffers = net.table.clone(), Buffers(net)
    snapshot = buffers.snapshot()
    net(torch.randn(8, 4))
    net.table.add_(1)
    net.cache = torch.ones(1)
    buffers.snapshot()
    Buffers(net).restore(snapshot.shared, snapshot.private)
    assert (net[1].num_batches_tracked, net.cache) == (0, None)
    assert torch.equal(net.table, table)


def test_a_large_buffer_becomes_private_when_its_numbers_change_and_not_when_it_is_only_written():
    net = model()
    buffers = Buffers(net)
    for _ in range(6):
        net.table.copy_(net.table.clone())
        assert size_of(buffers.snapshot().private) < 200
    net.table.data.add_(1)
    assert buffers.changed_unseen() == ["table"]
    net.table.add_(1)
    assert size_of(buffers.snapshot().private) > net.table.nbytes


def test_a_constant_of_one_rank_is_known_by_the_digest_of_an_older_checkpoint():
    mine = model()
    table, private = mine.table.clone(), Buffers(mine).snapshot().private
    Buffers(mine).restore(Buffers(model()).snapshot().shared, private | {"constants": {"table": digest_of(table)}})
    assert torch.equal(mine.table, table)


def test_a_large_constant_of_one_rank_is_not_replaced_by_that_of_another():
    mine, theirs = model(), model()
    table, private, shared = mine.table.clone(), Buffers(mine).snapshot().private, Buffers(theirs).snapshot().shared
    Buffers(mine).restore(shared, private)
    assert torch.equal(mine.table, table)
    with pytest.raises(StateMismatchError, match="'table' differs between ranks"):
        Buffers(model()).restore(shared, private)

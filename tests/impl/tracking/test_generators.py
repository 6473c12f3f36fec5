"""The RNG states of a process."""

import random

import numpy as np
import pytest
import torch

from coxless._internal.trees import generators
from coxless._internal.trees.packing import pack, unpack
from coxless.training.state.transfer import digest_of


def sent(tree):
    shape, tensors = pack(tree)
    return unpack(shape, [tensor.clone() for tensor in tensors])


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

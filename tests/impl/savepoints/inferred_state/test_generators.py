"""The RNG states of a process."""

import random
from array import array

import numpy as np
import pytest
import torch

from coxless._internal.trees import generators
from coxless._internal.trees.packing import pack, unpack
from coxless.savepoints._internal.numbers import generator_from
from coxless.savepoints.inferred_state.generators import CachedStateReader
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


@pytest.mark.parametrize(
    ("generator", "draw"),
    [
        (torch.Generator(), lambda each: torch.randn((), generator=each).item()),
        (random.Random(0), lambda each: each.gauss(0, 1)),
        (np.random.RandomState(0), lambda each: each.randn()),
        (np.random.default_rng(0), lambda each: each.random(dtype=np.float32)),
    ],
)
def test_a_reader_encodes_a_state_once_and_sees_even_the_use_of_a_cached_number(generator, draw):
    read, seen = generators.StateReader(generator), []
    for _ in range(4):
        assert read() is read()
        seen.append((read(), draw(generator)))
    for state, number in reversed(seen):
        generators.set_state(generator, state)
        assert (read(), draw(generator)) == (state, number)


@pytest.mark.slow
@pytest.mark.parametrize("draw", [random.random, np.random.rand, np.random.randn])
def test_each_single_draw_shows_in_the_next_capture(draw):
    for _ in range(700):  # beyond the 624 words of a Mersenne Twister
        tree, expected = generators.capture(), draw()
        generators.capture()
    generators.restore(tree)
    assert draw() == expected
    assert len({digest_of(generators.capture()) for _ in range(4) if draw() is not None}) == 4


def as_tensor(data):
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def with_arrays_as(state, convert):
    if isinstance(state, dict):
        return {key: with_arrays_as(each, convert) for key, each in state.items()}
    return convert(state) if isinstance(state, np.ndarray) else state


def released_states(generator):
    """As 0.3.0 wrote it: of a tracked generator, and of one among the variables of a loop."""
    if isinstance(generator, torch.Generator):
        return generator.get_state(), ("torch", "cpu", generator.get_state())
    if isinstance(generator, random.Random):
        version, words, gauss = generator.getstate()
        fields = [version, as_tensor(array("I", words).tobytes()), gauss]
        return fields, ("python", *fields)
    modern = isinstance(generator, np.random.Generator)
    state = generator.bit_generator.state if modern else generator.get_state(legacy=False)
    tracked = with_arrays_as(state, lambda words: (words.dtype.str, as_tensor(words.tobytes())))
    variable = with_arrays_as(state, lambda words: [words.dtype.str, [*words.shape], words.tobytes().hex()])
    return tracked, ("numpy" if modern else "legacy", variable)


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (lambda seed: torch.Generator().manual_seed(seed), lambda each: torch.randn(3, generator=each).tolist()),
        (random.Random, lambda each: each.gauss(0, 1)),
        (np.random.RandomState, lambda each: each.randn()),
        (np.random.default_rng, lambda each: each.normal()),
        (lambda seed: np.random.Generator(np.random.Philox(seed)), lambda each: each.normal()),
    ],
)
def test_the_states_in_the_checkpoints_of_a_release_give_the_same_draws(make, draw):
    generator, other = make(1), make(2)
    draw(generator)
    tracked, variable = sent(released_states(generator))
    expected = [draw(generator), draw(generator)]
    generators.set_state(other, tracked)
    made = generator_from(variable)
    assert [draw(other), draw(other)] == [draw(made), draw(made)] == expected


@pytest.mark.parametrize("module", [random, np.random], ids=["python", "numpy"])
def test_a_global_generator_is_read_again_after_each_change_and_only_then(module, monkeypatch):
    normal = lambda: (random.gauss if module is random else np.random.normal)(0, 1)  # noqa: E731

    def reseed(deviates):
        """One deviate and two leave the same words, and differ in the spare one."""
        module.seed(0)
        for _ in range(deviates):
            normal()

    read = CachedStateReader(module)
    for change in (module.random, normal, normal, lambda: reseed(2), lambda: reseed(1), lambda: module.seed(1)):
        before = read()
        change()
        assert before != read() == read() == (expected := generators.state_of(module))
        with monkeypatch.context() as patch:
            patch.delattr(generators, "_read")
            assert read() == expected


def test_another_bit_generator_behind_numpy_is_read_in_full():
    read, usual = CachedStateReader(np.random), np.random.get_bit_generator()
    read()
    np.random.set_bit_generator(np.random.PCG64(0))
    try:
        for _ in range(2):
            np.random.random()
            assert read() == generators.state_of(np.random)
    finally:
        np.random.set_bit_generator(usual)

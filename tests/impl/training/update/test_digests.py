"""Digests of the weights, and the schedule by which they are compared."""

import ctypes
import math
from contextlib import contextmanager
from itertools import accumulate, combinations
from unittest import mock

import pytest
import torch
import xxhash
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from coxless._internal.trees import digests
from coxless._internal.trees.digests import SLICES, WHOLE, kind_of, sampled_digest, weights_digest
from coxless.training.divergence.schedule import Schedule
from coxless.training.state.training_state import TrainingState
from tests.fuzz.reach import reached, reaches

DTYPES = [torch.uint8, torch.bfloat16, torch.float32, torch.int64, torch.complex128]
BOTH_WAYS = pytest.mark.parametrize("by_torch", [False, True], ids=["xxh3", "torch"])


def tiny_sizes():
    """Tiny tensors take the paths of large ones."""
    return mock.patch.multiple(digests, SMALL=0, _PIECE=24, _BLOCK=64)


@st.composite
def tensors(draw):
    """Any bits, in any order of dimensions, with or without gaps and an offset."""
    shape, dtype = draw(st.lists(st.integers(1, 5), max_size=3)), draw(st.sampled_from(DTYPES))
    order, gap, offset = draw(st.permutations(range(len(shape)))), draw(st.integers(1, 2)), draw(st.integers(0, 3))
    strides = [gap * math.prod(shape[inner] for inner in order[: order.index(dim)]) for dim in range(len(shape))]
    size = (offset + gap * math.prod(shape)) * dtype.itemsize
    bits = torch.randint(256, (size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(size))
    return bits.view(dtype).as_strided(shape, strides, offset)


def flip(tensor, element, bit):
    """As a faulty memory does it: torch knows nothing of the write."""
    places = torch.unravel_index(torch.tensor(element), tensor.shape) if tensor.dim() else ()
    offset = sum(int(place) * stride for place, stride in zip(places, tensor.stride(), strict=True))
    ctypes.c_uint8.from_address(tensor.data_ptr() + offset * tensor.element_size() + bit // 8).value ^= 1 << bit % 8


def row_major(tensor):
    return tensor.clone(memory_format=torch.contiguous_format)


def state_of(weights):
    model = nn.ParameterList(nn.Parameter(each, requires_grad=False) for each in weights)
    return TrainingState(model, torch.optim.SGD(model.parameters()), None)


def begin(state, position, every):
    state.schedule = state.schedule.at(position)
    return state.due_digest(every)


@contextmanager
def hashed():
    """Yields a list that gets the number of bytes of each update of a hash."""
    sizes, real = [], xxhash.xxh3_64

    class Counting:
        def __init__(self, first):
            self._real = real(first)
            self.intdigest = self._real.intdigest

        def update(self, data):
            sizes.append(len(data))
            self._real.update(data)

    with mock.patch.object(xxhash, "xxh3_64", Counting):
        yield sizes


@pytest.mark.slow
@reaches("by torch", "by xxh3", "caught whole", "caught in a slice", "not contiguous")
@settings(max_examples=60, deadline=None)
@given(st.lists(tensors(), min_size=1, max_size=3), st.integers(1, 30), st.booleans(), st.booleans(), st.data())
def test_a_flipped_bit_is_caught_within_compare_every_positions(weights, every, small, by_torch, data):
    moves = data.draw(st.lists(st.integers(0, 4), min_size=1, max_size=6).filter(any))  # 0: an attempt is repeated
    positions = list(accumulate(moves * (every + 2), initial=data.draw(st.integers(0, 200))))
    flipped_at = data.draw(st.integers(0, len(moves)))
    victim = data.draw(st.sampled_from(weights))
    place = data.draw(st.integers(0, victim.numel() - 1)), data.draw(st.integers(0, 8 * victim.element_size() - 1))
    one, other = state_of(weights), state_of(map(row_major, weights))
    one.schedule = other.schedule = Schedule(by_torch=by_torch)
    with tiny_sizes(), mock.patch.object(digests, "SMALL", math.inf if small else 0):
        for position in positions[: flipped_at + 1]:
            assert begin(one, position, every) == begin(other, position, every)
        flip(victim, *place)
        for position in positions[flipped_at + 1 :]:
            mine, theirs = begin(one, position, every), begin(other, position, every)
            assert kind_of(mine) == kind_of(theirs)
            if mine != theirs or position >= positions[flipped_at] + every:
                break
    assert mine != theirs
    reached("by torch" if by_torch else "by xxh3", "caught whole" if kind_of(mine) == WHOLE else "caught in a slice")
    reached(not victim.is_contiguous() and "not contiguous")


@reaches("copied in several pieces")
@settings(max_examples=40, deadline=None)
@given(st.lists(tensors(), max_size=3))
@example([torch.arange(15.0).view(3, 5).t()])
def test_the_digest_on_the_cpu_is_xxh3_of_the_sizes_and_the_bytes_in_row_major_order(weights):
    sizes = b"".join(bytes(ctypes.c_int64(each.nbytes)) for each in weights)
    plain = [row_major(each) for each in weights]
    expected = xxhash.xxh3_64_intdigest(sizes + b"".join(ctypes.string_at(t.data_ptr(), t.nbytes) for t in plain))
    with tiny_sizes():
        assert weights_digest(weights) % 2**55 == expected >> 9
    reached(any(not each.is_contiguous() and each.nbytes > 24 for each in weights) and "copied in several pieces")


@BOTH_WAYS
def test_differences_that_cancel_in_a_sum_do_not_cancel_in_a_digest(by_torch):
    plain = torch.arange(1.0, 13.0, dtype=torch.float64)
    changed = [plain]
    for one, other in combinations(range(len(plain)), 2):
        signs, swapped, rounded = plain.clone(), plain.clone(), plain.clone()
        signs[[one, other]] *= -1
        swapped[[one, other]] = plain[[other, one]]
        rounded.view(torch.int64)[[one, other]] += torch.tensor([1, -1])
        changed += [signs, swapped, rounded]
    changed += [-plain, (~plain.view(torch.int64)).view(torch.float64), plain.roll(8)]
    with tiny_sizes():
        assert len({weights_digest([each], by_torch=by_torch) for each in changed}) == len(changed)


@BOTH_WAYS
def test_a_view_counts_by_its_values(by_torch):
    numbers = torch.tensor([1 + 2j, 3 - 4j])
    views = [numbers.conj(), numbers.conj().imag, numbers[0].conj(), numbers.expand(3, 2), numbers[:0]]
    plain = [[1 - 2j, 3 + 4j], [-2.0, 4.0], 1 - 2j, [[1 + 2j, 3 - 4j]] * 3, []]
    assert weights_digest(views, by_torch=by_torch) == weights_digest([*map(torch.tensor, plain)], by_torch=by_torch)


@BOTH_WAYS
def test_a_digest_makes_no_large_copy_whatever_the_layout(by_torch):
    plain = torch.zeros(4, 96, 128)
    weights, made = [plain, plain.transpose(0, 2), plain.view(-1)[::2], plain.view(1, -1)[:, ::2]], [0]

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            result = func(*args, **(kwargs or {}))
            storages = [each.untyped_storage() for each in tree_leaves(result) if isinstance(each, torch.Tensor)]
            made.extend(each.nbytes() for each in storages if each.data_ptr() != plain.data_ptr())
            return result

    with mock.patch.multiple(digests, _PIECE=8192, _BLOCK=8192), Watch():
        weights_digest(weights, by_torch=by_torch)
    assert 0 < max(made) <= 8192


@pytest.mark.parametrize("every", [SLICES, 100])
def test_a_step_hashes_an_eighth_of_a_large_model_at_most_and_a_cycle_all_of_it_once(every):
    state, steps = state_of([torch.zeros(800), torch.zeros(40, 80).t()]), []
    for position in range(3, 3 + every):
        with tiny_sizes(), hashed() as sizes:
            begin(state, position, every)
        steps.append(sum(sizes))
    assert (max(steps), sum(steps)) == (16_000 // SLICES, 16_000)


def test_a_small_model_is_compared_whole_at_the_multiples_of_compare_every():
    state = state_of([torch.zeros(8)])
    found = {position: begin(state, position, 10) for position in range(3, 31)}
    assert {position for position, digest in found.items() if digest} == {10, 20, 30}
    assert found[10] == state.weights_digest() == state.sampled_digest()


def test_a_model_that_has_grown_or_shrunk_is_compared_whole():
    state = state_of([torch.zeros(8)])
    begin(state, 1, 8)
    with tiny_sizes():
        assert kind_of(begin(state, 8, 8)) == WHOLE
    state.schedule = state.schedule.seen([state.weights_digest()])
    assert kind_of(begin(state, 9, 8)) == WHOLE


def test_a_sample_of_a_large_model_is_bounded_and_has_some_of_each_tensor():
    weights = [torch.zeros(size) for size in (5000, 1, 3000, 0)]
    with mock.patch.object(digests, "SMALL", 1000):
        with hashed() as sizes:
            found = {sampled_digest(weights)}
        for each in weights[:3]:
            each += 1
            found.add(sampled_digest(weights))
    assert sum(sizes) <= 500 and len(found) == 4


def test_weights_without_values_have_no_digest():
    assert weights_digest([torch.zeros(3), torch.zeros(3, device="meta")]) == 0


@pytest.mark.parametrize(
    ("interval", "move", "expected"),
    [(50, 1, [100, 200, 300]), (30, 1, [120, 210, 300]), (150, 1, [150, 300]), (50, 7, [105, 203, 301])],
)
def test_the_first_checkpoint_after_each_multiple_of_compare_every_is_guarded(interval, move, expected):
    schedules = accumulate(range(0, 310, move), Schedule.at, initial=Schedule())
    assert [each.position for each in schedules if each.guards_checkpoint(100, interval)] == expected


@pytest.mark.parametrize("theirs", [{"slices": 2}, {"slices": 1, "by_torch": True}, None])
def test_ranks_whose_digests_cannot_be_compared_compare_the_whole_next(theirs):
    weights = [torch.zeros(80)]
    sent = [weights_digest(weights, 1), weights_digest(weights, **theirs) if theirs else 0]
    schedule = Schedule(small=False).at(0).seen(sent).seen([0, 0]).at(1)
    assert schedule.slices(100) == WHOLE
    assert schedule.by_torch == ("by_torch" in (theirs or {}))
    assert schedule.seen([weights_digest(weights)] * 2).slices(100) == 0


def test_a_nan_is_found_in_the_slice_that_has_it():
    state = state_of([torch.zeros(16), torch.zeros(4, 4).t()])
    state.model.requires_grad_()
    state.model[1].data[1, 2] = math.nan  # the seventh element
    assert [state.first_nan(1 << number) for number in range(SLICES)] == [None] * 3 + ["1"] + [None] * 4

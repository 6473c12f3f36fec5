"""Copies that spare fresh memory hold what torch's own hold, and probes read each element in its turn."""

import pytest
import torch

from coxless.training.state.delta import probes, rooms


@pytest.fixture(autouse=True)
def tiny_is_large(monkeypatch):
    monkeypatch.setattr(rooms, "LARGE", 16)
    monkeypatch.setattr(rooms, "BLOCK_BYTES", 1024)
    monkeypatch.setattr(probes, "TURN_BYTES", 32)


def tensors():
    return [
        torch.randn(5, 7),
        torch.randn(2, 3, 4, 2).contiguous(memory_format=torch.channels_last),
        torch.randn(6, 6)[::2].t(),
        torch.randn(3).expand(4, 3),
        torch.randn(9).bfloat16(),
        torch.nn.Parameter(torch.randn(300)),
        torch.tensor(3),
        torch.empty(0, 2),
    ]


def test_copies_have_the_values_and_the_layout_of_clones_and_overlap_nothing():
    sources = tensors()
    for copies in (rooms.copies_of(sources), [rooms.copy_of(each) for each in sources]):
        for copy, source in zip(copies, sources, strict=True):
            torch.testing.assert_close(copy, source.detach().clone(), rtol=0, atol=0, check_stride=True)
            assert not copy.requires_grad
        for number, copy in enumerate(copies):
            copy.fill_(number + 10)
        assert all((copy == number + 10).all() for number, copy in enumerate(copies))
        assert not any((source >= 10).any() for source in sources)


def test_many_copies_take_few_allocations():
    copies = rooms.copies_of([torch.randn(16) for _ in range(48)])
    assert len({each.untyped_storage().data_ptr() for each in copies}) == 48 * 64 // rooms.BLOCK_BYTES


@pytest.mark.parametrize("write", [torch.Tensor.zero_, lambda t: t.data.zero_(), lambda t: t.numpy().fill(0)])
def test_a_copy_on_write_shares_the_memory_and_no_write_reaches_its_source(write):
    source = torch.ones(8)
    address, copy = source.data_ptr(), rooms.copy_on_write(source, "cpu")
    assert torch._C._data_address(copy) == address  # data_ptr() counts as a write
    write(copy)
    assert (copy.sum(), source.sum(), source.data_ptr()) == (0, 8, address)


def test_a_part_of_a_larger_storage_is_not_taken_over():
    whole = torch.ones(32)
    assert rooms.taken_over(whole, "cpu") is whole
    assert rooms.taken_over(whole[:16], "cpu").untyped_storage().nbytes() == 64


@pytest.mark.parametrize("size", [10, 100_000])
def test_each_element_has_one_turn_in_a_period_and_no_turn_is_long(size):
    counts = {"a": torch.zeros(size), "b": torch.zeros(7, 30).t(), "c": torch.zeros(())}
    share = max(probes.TURN_BYTES, sum(each.nbytes for each in counts.values()) / probes.PERIOD + 1)
    due = probes.turns(counts)
    for turn in range(probes.PERIOD):
        assert sum(counts[key][place].add_(1).nbytes for key, place in due.get(turn, ())) <= 2 * share
    assert all((each == 1).all() for each in counts.values())


def test_bits_count_and_the_layout_does_not():
    tensor = torch.zeros(7, 30)
    tensor[2, 3] = torch.nan
    transposed, signed = tensor.t().contiguous().t(), tensor.clone()
    signed[-1, -1] = -0.0
    for other, same in [(transposed, True), (signed, False), (tensor.view(30, 7), False)]:
        assert probes.same_bits(tensor, other) == same
        assert (probes.content_key(tensor) == probes.content_key(other)) == same

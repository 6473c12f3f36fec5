"""A new shard has the elements that `torch.chunk` gives it, and nothing else is read for it."""

import itertools
import mmap

import pytest
import torch
from torch.nn import functional

from coxless.errors import StateMismatchError
from coxless.savepoints import slots
from coxless.savepoints.rank.resizing.old_ranks import OldRanks, Unread
from coxless.savepoints.rank.resizing.resharding import Resharding
from coxless.savepoints.rank.resizing.weighting import is_sum
from coxless.savepoints.shards import holders

WHOLE = torch.arange(35.0).reshape(7, 5)


class Counting(slots.Reader):
    """A slot with one shard of WHOLE, which counts the bytes that are read of that."""

    def __init__(self, rank, size, placement, shard):
        dtensor = {"shape": [7, 5], "stride": [5, 1], "mesh": [*range(size)], "placements": [placement]}
        self.stored = slots.Stored("w", "float32", [*shard.shape], [*shard.stride()], "cpu", rank, slots.DATA, dtensor)
        self.memory, self.bytes = mmap.mmap(-1, 3 * slots.DATA), 0
        self.memory[slots.DATA : slots.DATA + shard.nbytes] = shard.numpy().tobytes()
        slots.seal(self.memory, 1, 2 * slots.DATA, slots.Index("{}", {"w": self.stored}, {}).encoded())
        super().__init__(1)

    def read(self, offset, length):
        self.bytes += length * (slots.DATA <= offset < 2 * slots.DATA)
        return memoryview(self.memory)[offset : offset + length]


def chunk(rank, size, dim):
    return [*WHOLE.chunk(size, dim), *[WHOLE.narrow(dim, 0, 0)] * size][rank].contiguous()


def resharded(saved, rank, size):
    old = OldRanks(saved, rank, size)
    return Resharding(old, rank, size, {}).shard(Unread(old.donor, saved[old.donor].stored), None)[0]


@pytest.mark.slow
@pytest.mark.parametrize("dim", [0, 1])
def test_each_rank_gets_its_chunk_from_just_the_slots_that_overlap_it(dim):
    for before, after in itertools.permutations(range(1, 9), 2):
        for rank in range(after):
            saved = [Counting(each, before, ["Shard", dim], chunk(each, before, dim)) for each in range(before)]
            expected = chunk(rank, after, dim)
            assert torch.equal(resharded(saved, rank, after), expected)
            overlaps = [bool(torch.isin(chunk(each, before, dim), expected).any()) for each in range(before)]
            assert ["index" in vars(each) for each in saved] == overlaps
            assert dim or sum(each.bytes for each in saved) == expected.nbytes


def test_partial_sums_are_refused():
    with pytest.raises(StateMismatchError, match="its placement is Partial"):
        resharded([Counting(each, 2, ["Partial", "sum"], WHOLE) for each in range(2)], 0, 1)


def test_strided_shards_that_can_be_read_in_two_ways_are_refused():
    dtensor = {"mesh": [[0, 1], [2, 3], [4, 5]], "placements": [["_StridedShard", 0, 2], ["Shard", 0]]}
    assert holders(dtensor | {"shape": [12]}, 0)[1] == [[range(6, 8)]]
    with pytest.raises(ValueError, match="uneven"):
        holders(dtensor | {"shape": [13]}, 0)


def test_a_loss_counts_as_a_sum_unless_it_is_divided_by_the_ranks_own_samples():
    x, labels = torch.ones(3, 2, requires_grad=True), torch.zeros(3, dtype=torch.long)
    sums = [x.sum(), x.sum() / 12, functional.cross_entropy(x, labels, reduction="sum") * 2, x.mean(1).sum()]
    means = [x.mean() / 4, x.sum() / 3, functional.cross_entropy(x, labels) + x.sum(), x.sum(1).mean()]
    assert [is_sum(each, 3) for each in sums + means] == [True] * 4 + [False] * 4

"""The memory of the buckets is used again after a change of membership, and only where nothing can write into it."""

import threading

import pytest
import torch
from torch import nn

from coxless.training import Background, CollectiveError
from coxless.training.update import bucket_pool
from coxless.training.update.bucket_pool import BucketPool
from tests.impl.training.ranks import Harbour, Killed, assert_same_weights, together, train, with_groups
from tests.project.tiers.polling import until

CPU = torch.device("cpu")

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.fixture
def allocated(monkeypatch):
    """The thread of each allocation. Every room counts as large, and holds NaN at first."""
    threads = []

    def allocate(size):
        threads.append(threading.current_thread())
        return torch.full((size,), 255, dtype=torch.uint8).untyped_storage()

    monkeypatch.setattr(bucket_pool, "SMALLEST", 1)
    monkeypatch.setattr(bucket_pool, "_allocate", allocate)
    return threads


def again(memory):
    memory.recall()
    return memory.lend(1000, torch.float32, CPU)


@pytest.mark.parametrize("keep", [lambda room: room[3:5], torch.Tensor.detach, torch.Tensor.numpy])
def test_a_room_is_lent_again_only_when_no_tensor_of_it_is_left(allocated, keep):
    memory = BucketPool()
    room = again(memory)
    address, kept = room.data_ptr(), keep(room)
    del room
    other = again(memory)
    assert other.data_ptr() != address
    del kept
    assert again(memory).data_ptr() == address
    assert len(allocated) == 2


def test_reserved_rooms_serve_the_buckets_of_the_trained_parameters_until_they_are_trimmed(allocated):
    model, memory = (
        nn.Sequential(nn.Linear(9, 9, bias=False), nn.Linear(9, 9), nn.Linear(9, 9, bias=False)),
        BucketPool(),
    )
    model[1].requires_grad_(False)
    memory.reserve(model.parameters(), 400, torch.bfloat16)
    assert len(allocated) == 2
    lent = [memory.lend(81 + extra, torch.bfloat16, CPU) for extra in (0, 500)]
    assert len(allocated) == 2
    del lent
    memory.recall()
    memory.trim()
    again(memory)
    assert len(allocated) == 3


def test_a_peer_that_resumes_late_does_not_write_into_a_room_that_is_lent_again(store, allocated):
    background, lent_again, resumed = Background(), threading.Event(), threading.Event()
    connected = threading.Barrier(2)

    def body(group):
        connected.wait(20)
        if group.index == 1:
            lent_again.wait(20)
            with pytest.raises(CollectiveError):
                group.all_reduce(torch.ones(1000))
            return resumed.set()
        memory = BucketPool()
        first = again(memory).untyped_storage()
        group.start_all_reduce(again(memory).zero_())
        meanwhile = again(memory)
        assert len(allocated) == 2, "the work holds the first"
        group.close()
        assert background.settle(10)
        until(lambda: bucket_pool._is_unused(first))  # Gloo holds the tensor a moment past completion
        room = again(memory).fill_(7)
        lent_again.set()
        assert resumed.wait(20)
        return len(allocated), room.unique().tolist(), room.data_ptr() != meanwhile.data_ptr()

    assert with_groups(store, 2, body, background=background) == [(2, [7.0], True), None]


@pytest.mark.slow
def test_a_death_makes_the_survivors_allocate_no_bucket(store, allocated):
    harbour, counts = Harbour(store, 3), {}

    def at(name, iteration, crew):
        if name == "applied":
            counts.setdefault(crew.member.rank, []).append(allocated.count(threading.current_thread()))
            if crew.member.rank == 2 and len(counts[2]) == 3:
                harbour.kill(crew.member)
                raise Killed
        elif name == "opened":  # the work that was cut off ends in the background
            for thread in threading.enumerate():
                if thread.name == "coxless-close":
                    thread.join(10)

    runs = together([lambda rank=rank: train(harbour, rank, 6, at=at) for rank in range(3)])
    assert_same_weights(runs[:2], 6, seed=100)
    assert {size for _, size, _ in runs[0].history} == {2, 3}
    assert counts[0] == counts[1] == [counts[0][0]] * 6 and counts[0][0] > 1


@pytest.mark.parametrize(("nbytes", "held"), [(4000, 4000), (1 << 20, 2 << 20)])
def test_only_a_large_bucket_gets_a_room_with_headroom(nbytes, held):
    assert BucketPool().lend(nbytes, torch.uint8, CPU).untyped_storage().nbytes() == held

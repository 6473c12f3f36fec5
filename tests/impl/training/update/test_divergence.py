"""Ranks with a large model, in whose frozen part a bit flips."""

import threading
from functools import partial

import pytest
import torch
from torch import nn

import coxless
from coxless._internal.trees import digests
from coxless._internal.trees.digests import weights_digest
from coxless.training import DataParallel, DivergedError
from coxless.training.restart.saver import THREAD
from coxless_traces.testkit import kill_at
from coxless_traces.testkit.gpu import blocking_copies, gpu
from tests.impl.training.joining import learn, same, train, with_a_joiner
from tests.impl.training.ranks import Harbour, build, together

pytestmark = pytest.mark.usefixtures("loopback")
EVERY = 16
"""So slice k is compared at the positions 2k, 16 + 2k, and so on."""


@pytest.fixture
def all_are_large(monkeypatch):
    monkeypatch.setattr(digests, "SMALL", 0)


def with_a_body(rank):
    model, optimizer = build(rank)
    model.body = nn.Parameter(torch.ones(80), requires_grad=False)
    return model, optimizer


def flip(body, number):
    """The lowest bit of the last element of a slice."""
    body.data.view(-1).view(torch.int32)[body.numel() * (number + 1) // 8 - 1] ^= 1


def flips(victim, position, number):
    def body(trainer, step, rank):
        if (rank, step.position) == (victim, position):
            flip(trainer.model.body, number)
        learn(trainer, step, rank)

    return body


def sound(folder):
    """For each checkpoint, whether its body is as it was built."""
    for thread in threading.enumerate():
        if thread.name == THREAD:  # after an error, only the process's exit waits for the write
            thread.join()
    states = [torch.load(path) for path in folder.glob("position-*.pt")]
    return {state["position"]: bool((state["model"]["body"] == 1).all()) for state in states}


def diverged_at(ranks):
    assert [type(each) for each in ranks] == [DivergedError] * len(ranks)
    (position,) = {str(each).split(" at position ")[1].split()[0] for each in ranks}
    return int(position)


@pytest.mark.usefixtures("all_are_large")
class TestWithThreads:
    def test_the_end_of_a_loop_compares_the_slices_that_it_has_not_come_to(self, store):
        run = partial(train, Harbour(store, 2), make=with_a_body, body=flips(1, 1, 7), total=3, compare_every=EVERY)
        assert diverged_at(together([partial(run, rank) for rank in range(2)])) == 3

    @pytest.mark.slow
    @pytest.mark.parametrize(("savers", "position"), [({0, 1}, 16), ({0}, 17)], ids=["all", "the first"])
    def test_a_checkpoint_at_a_multiple_of_compare_every_has_no_difference(self, store, tmp_path, savers, position):
        options = {"body": flips(0, 15, 7), "total": 40, "compare_every": EVERY, "every": 16, "keep": 1}
        run = partial(train, Harbour(store, 2), make=with_a_body, **options)
        ranks = together([partial(run, rank, checkpoint=tmp_path if rank in savers else None) for rank in range(2)])
        assert diverged_at(ranks) == position
        assert sound(tmp_path) == {8: True}

    @pytest.mark.slow
    def test_a_checkpoint_that_only_one_rank_knows_of_is_written(self, store, tmp_path):
        run = partial(train, Harbour(store, 2), make=with_a_body, total=20, compare_every=EVERY, every=32)
        assert same(*together([partial(run, 0, checkpoint=tmp_path), partial(run, 1)]))
        assert sound(tmp_path) == {16: True, 20: True}

    @pytest.mark.slow
    def test_a_rank_that_joins_compares_the_same_slices(self, store):
        with pytest.raises(DivergedError, match=r"ranks 0, 1 at position 10 .*; rank 2 at position 10 "):
            with_a_joiner(store, with_a_body, flips(2, 7, 5), total=20, compare_every=EVERY)


def large_model():
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    model.body = nn.Parameter(torch.ones(2100, 2048), requires_grad=False)
    assert not digests.is_small(model.parameters())
    return model, torch.optim.SGD([model.weight, model.bias], lr=0.1)


def in_a_loop(victim, position, number, ranks=2, **options):
    model, optimizer = large_model()
    with coxless.join_from_env(min_ranks=ranks) as crew:
        try:
            for step in DataParallel(crew, model, optimizer, compare_every=EVERY, **options).steps(40):
                if (step.iteration.participants[step.iteration.index].rank, step.position) == (victim, position):
                    flip(model.body, number)
                model(torch.ones(4)).square().backward()
        except DivergedError as error:
            return str(error)


def on_a_device():
    plain = [torch.randn(70, 90).t(), torch.randn(3, dtype=torch.bfloat16), torch.arange(5000)]
    digests._BLOCK, weights = 4096, [each.to(gpu()) for each in plain]
    with blocking_copies() as copies:
        before = weights_digest(weights)
    weights[0].data[50, 3] *= -1
    return copies, before == weights_digest(plain, by_torch=True), before == weights_digest(weights)


@pytest.mark.processes
class TestWithProcesses:
    @pytest.mark.long
    def test_data_parallel_catches_a_bit_that_flips_just_after_its_slice_was_compared(self, crew):
        for error in crew(2, partial(in_a_loop, 1, 6, 3)).results:
            assert "rank 1 at position 22 " in error

    def test_a_rank_that_takes_over_the_checkpoints_writes_no_difference(self, crew, tmp_path):
        train = partial(in_a_loop, 1, 5, 2, checkpoint=tmp_path, every=100)
        ended = crew(3, train, kill_at("arrive@12", rank=0), restart=False)
        assert all("rank 1 at position" in error for error in ended.results[1:])
        assert sound(tmp_path) == {}

    @pytest.mark.long
    def test_a_device_reduces_its_weights_and_sends_the_host_only_the_result(self, crew):
        assert crew(1, on_a_device).results == ((["to the host"], True, False),)

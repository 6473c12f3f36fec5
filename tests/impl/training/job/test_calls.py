"""evaluate(), once() and sums, by their values, while ranks die for good."""

from functools import partial

import pytest
import torch

from coxless.training import DataParallel, IncompleteSumError, StateMismatchError
from tests.impl.training.joining import learn
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, Killed, build, together

pytestmark = pytest.mark.usefixtures("loopback")

NUMBERS = torch.arange(23)


def on_ranks(store, size, script):
    harbour = Harbour(store, size)

    def rank(number):
        crew = Crew(harbour, number)
        try:
            return script(number, DataParallel(crew, *build(0), timeout=TIMEOUT))
        finally:
            harbour.kill(crew.member)

    return together([partial(rank, number) for number in range(size)])


@pytest.mark.slow
@pytest.mark.parametrize("dies", [None, 0, 2])
@pytest.mark.parametrize("where", ["top", "averaged", "after"])
@pytest.mark.parametrize("batch_size", [4, 12])
def test_an_evaluation_counts_each_sample_once_whoever_dies_in_it(store, dies, where, batch_size):
    def script(rank, trainer):
        def sums(batch):
            assert not (trainer.model.training or torch.is_grad_enabled())
            if rank == dies:
                raise Killed
            return {"sum": batch.sum(), "count": len(batch), "odd": torch.bincount(batch % 2, minlength=2)}

        def evaluate(place):
            if place == where:
                found.append(trainer.evaluate(sums, NUMBERS, batch_size=batch_size))

        found = []
        for step in trainer.steps(2):
            evaluate("top")
            learn(trainer, step, rank)
            step.average()
            evaluate("averaged")
        evaluate("after")
        assert trainer.model.training
        return {(each["sum"], each["count"], *each["odd"].tolist()) for each in found}

    results = on_ranks(store, 3, script)
    assert [each for rank, each in enumerate(results) if rank != dies] == [{(253, 23, 12, 11)}] * (2 + (dies is None))


@pytest.mark.slow
@pytest.mark.parametrize("inside", [False, True])
def test_what_the_first_does_not_finish_is_done_by_the_next(store, inside):
    done = []

    def script(rank, trainer):
        def save():
            if rank == 0:
                raise Killed
            done.append((rank, trainer.position))

        for step in trainer.steps(2):
            if inside and step.position == 1:
                trainer.once(save)
            learn(trainer, step, rank)
        if not inside:
            trainer.once(save)

    on_ranks(store, 3, script)
    assert set(done) == {(1, 1 if inside else 2)}


@pytest.mark.parametrize("unwinds", [False, True])
def test_a_sum_that_lacks_a_part_never_returns(store, unwinds):
    seen = []

    def script(rank, trainer):
        def body(step):
            learn(trainer, step, rank)
            step.average()
            if (rank, step.position) == (1, 1):
                raise Killed
            seen.append(trainer.sum(len(NUMBERS[step.index :: step.size])))

        for step in trainer.steps(3):
            if unwinds:
                with step:
                    body(step)
            else:
                body(step)
        return trainer.position

    survivor, _ = on_ranks(store, 2, script)
    assert set(seen) == {23}
    assert survivor == 3 if unwinds else type(survivor) is IncompleteSumError


def test_a_call_on_one_rank_only_is_refused_and_does_not_hang(store):
    def script(rank, trainer):
        for total in (1, 2):
            for step in trainer.steps(total):
                learn(trainer, step, rank)
            if (rank, total) == (1, 1):
                trainer.once(print)
        return trainer.position

    first, second = on_ranks(store, 2, script)
    assert first == 2
    assert type(second) is StateMismatchError
    assert "this rank has come to once(), and rank 0 to a training loop" in str(second)


@pytest.mark.parametrize(
    ("function", "dataset", "batch_size", "told"),
    [
        (len, NUMBERS, 0, "batch_size is 0"),
        (len, iter([1]), 1, "a list_iterator cannot be divided"),
        (len, NUMBERS[:0], 1, "has no samples"),
        (str, NUMBERS, 1, "returns a str"),
        (lambda batch: None, NUMBERS, 1, "returns a NoneType"),
        (lambda batch: batch, NUMBERS, 4, "other shapes for another batch"),
    ],
)
def test_an_evaluation_that_makes_no_sense_is_refused(store, function, dataset, batch_size, told):
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0))
    with pytest.raises((TypeError, ValueError), match=told):
        trainer.evaluate(function, dataset, batch_size=batch_size)

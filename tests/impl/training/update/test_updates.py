"""Updates that are not finite, fail late, are empty, or are made of micro-batches: each against plain torch."""

from functools import partial

import pytest
import torch
from torch import nn

from coxless.errors import NoProgressError
from coxless.training import DataParallel, batch_at
from tests.impl.training.ranks import (
    OVERHEAD,
    SAMPLES,
    TIMEOUT,
    Crew,
    Harbour,
    X,
    Y,
    build_with_sgd,
    digest,
    loss_of,
    plainly_trained,
    same_as,
    together,
)

pytestmark = pytest.mark.usefixtures("loopback")

TOTAL = 6


def rows_at(position):
    """Eleven, so that the parts of the ranks differ in length."""
    return batch_at(position, samples=SAMPLES, batch_size=11)


def build():
    """With momentum, which a skipped update must not apply, and a buffer that counts the forward passes."""
    model, _ = build_with_sgd(0)
    model.register_buffer("passes", torch.zeros(()))
    model.register_forward_pre_hook(lambda module, _: module.passes.add_(1) and None)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def plain(*skipped):
    return plainly_trained(*build(), (rows_at(position) for position in range(TOTAL) if position not in skipped))


class Job:
    """Ranks that have run a loop body until its end, or until an error."""

    def __init__(self, store, body, *, size=2, make=build, make_scaler=lambda: None, **options):
        self.harbour, self.trainers = Harbour(store, size), {}

        def rank(number):
            scaler = make_scaler()
            trainer = self.trainers[number] = DataParallel(
                Crew(self.harbour, number), *make(), scaler=scaler, timeout=TIMEOUT, **options
            )
            trainer.local("body")  # it counts the attempts, to inject faults
            for step in trainer.steps(TOTAL):
                body(trainer.model if scaler is None else (trainer.model, scaler), step, number)

        self.errors = together([partial(rank, number) for number in range(size)])
        self.models = [trainer.model for trainer in self.trainers.values()]

    def equals(self, reference, *, failed):
        assert not any(self.errors), self.errors
        same_as(reference, self.models)
        assert self.harbour.number == OVERHEAD + TOTAL + failed


def spoiling(positions, factor=torch.nan, *, early=False):
    """A loop body in which the last rank has this factor in its loss: in one attempt for each entry of `positions`."""
    left = list(positions)

    def body(model, step, rank):
        spoiled = rank == step.size - 1 and step.position in left
        if spoiled:
            left.remove(step.position)
        (loss_of(model, step.shard(rows_at(step.position))) * (factor if spoiled else 1)).backward()
        if early:
            step.average()

    return body


WAYS = pytest.mark.parametrize(("size", "early"), [(1, False), (2, False), (2, True)])


@pytest.mark.slow
@WAYS
@pytest.mark.parametrize("factor", [torch.nan, torch.inf])
def test_gradients_that_are_not_finite_once_leave_no_trace(store, size, early, factor):
    job = Job(store, spoiling([0, 3], factor, early=early), size=size, bucket_bytes=32)
    job.equals(plain(), failed=2)
    undisturbed = Job(store, spoiling([], early=early), size=size, bucket_bytes=32)
    assert digest(job.models[0]) == digest(undisturbed.models[0])


@pytest.mark.slow
@WAYS
def test_gradients_that_are_not_finite_again_are_skipped_with_what_their_step_did_to_the_buffers(
    store, caplog, size, early
):
    job = Job(store, spoiling([3, 3], early=early), size=size, bucket_bytes=32)
    job.equals(plain(3), failed=1)
    assert [model.passes.item() for model in job.models] == [TOTAL - 1] * size
    assert sum(told.startswith("the update at position 3 is skipped") for told in caplog.messages) == size


def test_too_many_skipped_updates_in_a_row_end_the_training_with_the_last_finite_weights(store):
    job = Job(store, spoiling([2, 3, 4, 5] * 2), max_attempts=3)
    for error in job.errors:
        assert type(error) is NoProgressError
        assert str(error).startswith("position 4: 3 updates in a row trained nothing: the gradients are NaN")
    same_as(plain(2, 3, 4, 5), job.models)
    assert [model.passes.item() for model in job.models] == [2, 2]


@pytest.mark.slow
def test_skipped_updates_with_good_ones_between_them_do_not_add_up(store):
    Job(store, spoiling([0, 2, 4] * 2), max_attempts=2).equals(plain(0, 2, 4), failed=3)


@pytest.mark.slow
def test_without_the_check_such_gradients_are_applied(store):
    job = Job(store, spoiling([3]), check_finite=False)
    assert job.errors == [None, None]
    assert job.harbour.number == OVERHEAD + TOTAL
    assert all(model[2].bias.isnan().all() for model in job.models)


@pytest.mark.slow
def test_a_scaler_does_its_own_skipping_and_lowers_its_scale(store):
    scales = {}

    def body(given, step, rank):
        model, scaler = given
        scales[rank, step.position] = scaler.get_scale()
        loss = loss_of(model, step.shard(rows_at(step.position)))
        scaler.scale(loss * (torch.inf if rank == 1 and step.position in (1, 2, 3) else 1)).backward()

    job = Job(store, body, make_scaler=partial(torch.amp.GradScaler, "cpu", init_scale=64), max_attempts=2)
    job.equals(plain(1, 2, 3), failed=0)
    assert [[scales[rank, at] for at in range(TOTAL)] for rank in (0, 1)] == [[64, 64, 32, 16, 8, 8]] * 2


def test_a_scaler_that_is_switched_off_leaves_the_check_on(store):
    body = spoiling([3, 3])
    job = Job(
        store,
        lambda given, *rest: body(given[0], *rest),
        make_scaler=partial(torch.amp.GradScaler, "cpu", enabled=False),
    )
    job.equals(plain(3), failed=1)


@pytest.mark.slow
def without_buffers():
    model, _ = build_with_sgd(0)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


@pytest.mark.parametrize("make", [build, without_buffers])
def test_an_update_that_fails_on_one_rank_after_the_average_is_made_by_none_and_repeated(store, make):
    """With buffers their broadcast fails on all ranks. Without, only the vote tells the others."""
    fails = [3]

    def body(model, step, rank):
        with step:
            loss_of(model, step.shard(rows_at(step.position))).backward()
            step.average()
            if rank == 1 and step.position in fails:
                raise MemoryError(fails.pop())

    Job(store, body, make=make).equals(plain(), failed=1)


def without_backward(positions, *, on_purpose=False):
    """All ranks have samples there, and give them up after the forward pass, as if they were out of memory."""

    def body(model, step, rank):
        loss = loss_of(model, step.shard(rows_at(step.position)))
        if step.position not in positions:
            loss.backward()
        elif on_purpose:
            step.weight = 0

    return body


@pytest.mark.parametrize("size", [1, 2])
def test_an_update_without_any_gradient_changes_no_weight_and_is_told(store, caplog, size):
    Job(store, without_backward([3]), size=size).equals(plain(3), failed=0)
    told = "the update at position 3 is skipped: no rank has a gradient"
    assert sum(each.startswith(told) for each in caplog.messages) == size


@pytest.mark.slow
def test_too_many_updates_without_any_gradient_end_the_training(store):
    job = Job(store, without_backward(range(1, TOTAL)), max_attempts=3)
    for error in job.errors:
        assert type(error) is NoProgressError
        assert str(error).startswith("position 3: 3 updates in a row trained nothing: no rank has a gradient")
    same_as(plain(*range(1, TOTAL)), job.models)


@pytest.mark.slow
def test_batches_that_are_skipped_on_purpose_are_no_lack_of_progress(store, caplog):
    Job(store, without_backward([1, 2, 3, 4], on_purpose=True), max_attempts=2).equals(plain(1, 2, 3, 4), failed=0)
    assert not caplog.messages


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "most", "pieces"),
    [(1, 4, [[3, 4, 4]]), (2, 5, [[3, 3], [5]]), (2, 2, [[1, 2, 2], [2, 2, 2]]), (3, 3, [[2, 2], [2, 2], [3]])],
)
def test_micro_batches_of_uneven_lengths_give_the_update_of_the_whole_batch(store, size, most, pieces):
    lengths = {}

    def body(model, step, rank):
        rows, lengths[rank] = step.shard(rows_at(step.position)), []
        for x, y in step.micro_batches((X[rows], Y[rows]), most):
            lengths[rank].append(len(x))
            nn.functional.mse_loss(model(x), y).backward()

    Job(store, body, size=size, bucket_bytes=32).equals(plain(), failed=0)
    assert sorted(sorted(each) for each in lengths.values()) == sorted(pieces)


def test_the_buckets_are_sent_during_the_backward_pass_of_the_last_micro_batch(store, caplog):
    harbour, sent = Harbour(store, 2), {}

    def rank(number):
        model, optimizer = build()
        buckets = []
        trainer = DataParallel(
            Crew(harbour, number), model, optimizer, bucket_bytes=32, observer=lambda name, *_: buckets.append(name)
        )
        for step in trainer.steps(TOTAL):
            buckets.clear()
            sent[number] = []
            for rows in step.micro_batches(step.shard(rows_at(step.position)), 2):
                loss_of(model, rows).backward()
                sent[number].append(buckets.count("bucket"))
        return model

    same_as(plain(), together([partial(rank, 0), partial(rank, 1)]))
    assert sent[0] == sent[1] == [0, 0, 3]
    assert not caplog.messages


def test_micro_batches_stay_right_when_their_number_changes_from_step_to_step(store):
    def body(model, step, rank):
        for rows in step.micro_batches(step.shard(rows_at(step.position)), [6, 6, 6, 2, 4, 6][step.position]):
            loss_of(model, rows).backward()

    Job(store, body, bucket_bytes=32).equals(plain(), failed=0)

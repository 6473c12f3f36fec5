"""A contrastive loss on gathered features gives the update of one process that has the whole batch."""

import time
from contextlib import nullcontext

import pytest
import torch
from torch import nn

from coxless._internal.trees.packing import digest_of
from coxless.training import DataParallel, StateMismatchError
from tests.impl.training.loops.returning import assert_close, dies, job, loop
from tests.impl.training.ranks import (
    TIMEOUT,
    Crew,
    Harbour,
    X,
    Y,
    build,
    build_with_sgd,
    loss_of,
    plainly_trained,
    rows_at,
)

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL = 5


def contrast(queries, keys, rows, all_rows):
    """The mean loss of some rows, each of which has to find its own key."""
    return nn.functional.cross_entropy(queries @ keys.T, (rows[:, None] == all_rows).int().argmax(1))


def towers(model, rows):
    return model(X[rows]), model(X[rows].flip(1)) + Y[rows]


def plain(length):
    batches = (rows_at(position)[:length] for position in range(TOTAL))
    model = plainly_trained(*build_with_sgd(0), batches, lambda model, rows: contrast(*towers(model, rows), rows, rows))
    return model.state_dict()


@pytest.mark.parametrize("loss", ["global", "local"])
@pytest.mark.parametrize(
    ("place", "returns", "length"),
    [("forward", False, 11), ("backward", True, 11), ("sum", True, 11), ("backward", False, 2)],
)
def test_the_weights_are_those_of_the_whole_batch_through_a_death(store, loss, place, returns, length):
    def script(crew):
        model, optimizer = build_with_sgd(0)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, bucket_bytes=32)
        for step in trainer.steps(TOTAL):
            here = place if step.position == 3 else None
            with step:
                rows = step.shard(rows_at(step.position)[:length])
                queries, keys = towers(model, rows)
                dies(crew, 1, when=here == "forward")
                keys, all_rows = step.all_gather(keys), step.all_gather(rows)
                if loss == "global":
                    queries, rows = step.all_gather(queries), all_rows
                dies(crew, 1, when=here == "backward")
                contrast(queries, keys, rows, all_rows).backward()
            if place == "sum":  # the rank that comes back replays the gathers
                step.average()
                dies(crew, 1, when=here == "sum")
                assert trainer.sum(1) == 3
        return model.state_dict()

    assert_close(job(store, 3, script, returns=returns), plain(length))


def test_no_bucket_is_sent_between_the_backward_passes_of_the_gathers(store):
    def script(crew):
        events = []
        model, optimizer = build(0)
        trainer = DataParallel(crew, model, optimizer, bucket_bytes=32, observer=lambda name, *_: events.append(name))
        for step in trainer.steps(4):
            with step:
                events.clear()
                model[2](step.all_gather(model[0](X[step.shard(rows_at(step.position))]))).sum().backward()
                sent = list(events)
        return sent

    assert job(store, 2, script, returns=False) == [[], []]


@pytest.mark.parametrize(("place", "returns"), [("before", True), ("after", False)])
def test_a_loss_that_is_divided_by_a_gathered_count_gives_the_update_of_the_whole_batch(store, place, returns):
    def script(crew):
        model, optimizer = build_with_sgd(0)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, bucket_bytes=32)
        for step in trainer.steps(TOTAL):
            with step:
                rows = step.shard(rows_at(step.position))
                dies(crew, 1, when=(place, step.position) == ("before", 3))
                step.weigh(1, step.size)
                (loss_of(model, rows) * len(rows) * step.size / sum(step.all_gather_object(len(rows)))).backward()
                step.average()
                dies(crew, 1, when=(place, step.position) == ("after", 3))
                assert torch.equal(torch.cat(step.all_gather_object(rows)), rows_at(step.position))
        return model.state_dict()

    whole = plainly_trained(*build_with_sgd(0), map(rows_at, range(TOTAL)), loss_of)
    assert_close(job(store, 3, script, returns=returns), whole.state_dict())


def test_objects_of_any_size_arrive_whole_in_the_order_of_the_ranks(store):
    def value_of(index, size):
        tensors = [torch.arange(size * index).bfloat16(), torch.tensor(True), X.t(), torch.empty(0, 2)]
        return [None, {"é\0": (index, 0.1)}, tensors[: size % 5], "x" * size * index]

    def script(crew):
        trainer, sizes = DataParallel(crew, *build(0), timeout=TIMEOUT), (0, 1, 105, 204, 5004)
        for step in trainer.steps(len(sizes)):
            with step:
                step.weight, size = 0, sizes[step.position]
                came = step.all_gather_object(value_of(step.index, size))
            assert list(map(digest_of, came)) == [digest_of(value_of(index, size)) for index in range(3)]
        return trainer.position

    assert job(store, 3, script, returns=False) == [5, 5, 5]


def test_an_object_that_is_registered_without_a_comparison_may_differ_and_is_sent(store):
    class Timings:
        def __init__(self):
            self.seen = []

        def state_dict(self):
            return {"seen": self.seen, "now": time.perf_counter()}

        def load_state_dict(self, state):
            self.seen = list(state["seen"])

    def script(crew):
        model, optimizer = build(0)
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT)
        trainer.register("timings", timings := Timings(), compare=False)
        for step in trainer.steps(TOTAL):
            timings.seen.append(step.position)
            dies(crew, 1, when=step.position == 2)
            loss_of(model, step.shard(rows_at(step.position))).backward()
        return timings.seen

    assert job(store, 2, script) == [list(range(TOTAL))] * 2


def late(step, model):
    loss_of(model, rows_at(0)).backward()
    step.all_gather(X)


def reweighted(step, model):
    step.all_gather(model(X)).sum().backward()
    step.weight = 5


@pytest.mark.parametrize(
    ("body", "unwinds", "told"),
    [
        (lambda step, _: step.all_gather(X), False, "put the loop body into `with step:`"),
        (lambda step, _: step.all_gather(X.sum()), True, "one row for each sample"),
        (lambda step, _: [step.all_gather(x) for x in step.micro_batches(X, 99)], True, "within a micro-batch"),
        (lambda step, _: step.all_gather_object(1), False, "put the loop body into `with step:`"),
        (lambda step, model: (model(X).sum().backward(), step.all_gather_object(1)), True, "before the first backward"),
        (late, True, "before the first backward pass"),
        (reweighted, True, "step.weight was set after the backward pass"),
    ],
)
def test_a_gather_that_a_death_would_break_is_refused_at_once(store, body, unwinds, told):
    def guarded(step):
        with step if unwinds else nullcontext():
            body(step, trainer.model)

    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), on_error="leave")
    with pytest.raises((RuntimeError, ValueError), match=told):
        loop(trainer, 1, guarded)
    assert trainer.position == 0


def test_tensors_of_other_shapes_are_refused_on_all_ranks(store):
    def body(step):
        with step:
            step.all_gather(torch.ones(2, 1 + step.index))

    def script(crew):
        with pytest.raises(StateMismatchError, match="may differ only in their length"):
            loop(DataParallel(crew, *build(0), timeout=TIMEOUT), 1, body)
        return True

    assert job(store, 2, script, returns=False) == [True, True]

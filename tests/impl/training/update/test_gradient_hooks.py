"""The reducer's hooks on several threads, under `torch.compile`, and in steps that differ from each other."""

import logging
import threading
from functools import partial

import pytest
import torch
from torch import nn

from coxless.training import DataParallel, batch_at, shard
from coxless.training.group.bucket import Bucket
from tests.impl.training.ranks import BATCH, SAMPLES, TIMEOUT, Crew, Harbour, X, on_ranks, same_as

pytestmark = pytest.mark.usefixtures("loopback")

TOTAL, EXPERTS, BYTES = 8, 6, 6 * 6 * 4
BLAME = "the loop body changed gradients"


def experts():
    generator = torch.Generator().manual_seed(0)
    model = nn.ParameterList(torch.randn(6, 6, generator=generator) / 3 for _ in range(EXPERTS))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def loss_of(weights, x):
    for weight in weights:
        x = torch.tanh(x @ weight)
    return (x - 1).square().mean()


def batch_of(position):
    return X[batch_at(position, samples=SAMPLES, batch_size=BATCH)]


def trained(store, body, *, plain=None, per_bucket=2):
    """Train on two ranks, and compare with plain torch. Returns for each step how many buckets rank 0 sent in the body.

    body: gets the model, the samples, the position and the rank. plain: the same for plain torch, if it differs.
    """
    early = []

    def rank(number, crew):
        model, optimizer = experts()
        events = []
        options = {"timeout": TIMEOUT, "bucket_bytes": per_bucket * BYTES}
        trainer = DataParallel(crew, model, optimizer, observer=lambda name, *_: events.append(name), **options)
        for step in trainer.steps(TOTAL):
            events.clear()
            body(model, step.shard(batch_of(step.position)), step.position, number)
            early.extend([events.count("bucket")] if number == 0 else [])
        return model

    models = on_ranks(store, rank)
    assert not [each for each in models if isinstance(each, BaseException)]
    reference, optimizer = experts()
    for position in range(TOTAL):
        gradients = []
        for number in range(2):
            (plain or body)(reference, shard(batch_of(position), number, 2), position, number)
            gradients.append([torch.zeros(6, 6) if each.grad is None else each.grad for each in reference])
            optimizer.zero_grad()
        for parameter, first, second in zip(reference, *gradients, strict=True):
            parameter.grad = (first + second) / 2
        optimizer.step()
        optimizer.zero_grad()
    same_as(reference, models)
    return early


def backward(model, x, *_):
    loss_of(model, x).backward()


# --- Threads


def meanwhile(monkeypatch):
    """Returns `run(first, second)`: another thread calls `second` between the filling and the sending of a bucket."""
    own, send = threading.local(), Bucket._send

    def send_late(bucket, group):
        if (thread := getattr(own, "thread", None)) is not None and thread.ident is None:
            thread.start()
            thread.join(0.2)  # the passing of time is the fault
        send(bucket, group)

    def run(first, second):
        own.thread = threading.Thread(target=second)
        first()
        own.thread.join()

    monkeypatch.setattr(Bucket, "_send", send_late)
    return run


@pytest.mark.slow
def test_hooks_on_two_threads_start_the_buckets_in_one_order(store, monkeypatch):
    run = meanwhile(monkeypatch)

    def towers(model, x, position, rank, *, threads=False):
        first, second = loss_of(model[4:], x).backward, loss_of(model[:4], x).backward
        run(first, second) if threads and (position, rank) == (3, 0) else (first(), second())

    assert trained(store, partial(towers, threads=True), plain=towers) == [0] + [2] * (TOTAL - 1)


def test_a_gradient_that_another_thread_adds_to_while_its_bucket_is_filled_is_sent_again(store, monkeypatch, caplog):
    run = meanwhile(monkeypatch)

    def once_more(model, x, position, rank, *, threads=False):
        first, second = loss_of(model, x).backward, loss_of(model[5:], x).backward
        if (position, rank) != (3, 0):
            first()
        else:
            run(first, second) if threads else (first(), second())

    trained(store, partial(once_more, threads=True), plain=once_more)
    assert BLAME not in caplog.text


# --- Steps that differ


def routed(model, x, position, rank, *, passes=1):
    """Each pass uses the first expert, and three of the others in some order."""
    generator = torch.Generator().manual_seed(2 * position + rank)
    for piece in x.tensor_split(passes):
        chosen = 1 + torch.randperm(EXPERTS - 1, generator=generator)[:3]
        loss_of([model[0], *(model[each] for each in chosen.tolist())], piece).backward()


@pytest.mark.parametrize("per_bucket", [1, 2])
@pytest.mark.parametrize("passes", [1, 3])
def test_experts_that_change_from_step_to_step_are_not_blamed_on_the_loop_body(store, caplog, passes, per_bucket):
    trained(store, partial(routed, passes=passes), per_bucket=per_bucket)
    assert BLAME not in caplog.text


def test_the_overlap_goes_on_after_a_step_with_more_experts_or_more_passes(store, caplog):
    def growing(model, x, position, rank):
        for _ in range(1 if position < 5 else 2):
            backward(model[: 3 if position < 2 else EXPERTS], x)

    assert trained(store, growing)[-1] == 2
    assert BLAME not in caplog.text


def test_stacked_weights_whose_gradients_share_a_storage_are_not_blamed_on_the_loop_body(store, caplog):
    def stacked(model, x, *_):
        for piece in x.tensor_split(2):
            backward(torch.stack(list(model)[::-1]), piece)

    trained(store, stacked)
    assert BLAME not in caplog.text


@pytest.mark.parametrize("growing", [False, True])
def test_a_hook_that_changes_gradients_which_are_sent_already_is_told_so_once(store, caplog, growing):
    def clipped(model, x, position, rank):
        hook = model[0].register_post_accumulate_grad_hook(lambda _: nn.utils.clip_grad_value_(model, 0.01))
        backward(model[: 3 if growing and position < 2 else EXPERTS], x)
        hook.remove()

    assert trained(store, clipped)[-1] == 0
    assert caplog.text.count(BLAME) == 2  # by each rank


# --- torch.compile


@pytest.fixture
def graphs():
    """A backend for `torch.compile`, which counts the graphs in `made`."""

    def backend(graph, _):
        backend.made += 1
        return graph

    backend.made = 0
    torch.compiler.reset()
    yield backend
    torch.compiler.reset()


def with_compiled_autograd(graphs, loss):
    with torch._dynamo.compiled_autograd._enable(torch.compile(backend=graphs, fullgraph=True)):
        loss.backward()


@pytest.mark.slow
@pytest.mark.parametrize("eager_before", [False, True])
def test_compiled_autograd_keeps_its_whole_graph_and_is_not_blamed(store, caplog, graphs, eager_before):
    compiling = threading.Lock()  # the ranks are threads, and the compiler's state is global

    def body(model, x, position, rank, *, compiled=False):
        with compiling:
            if eager_before:
                backward(model, x)
            loss = loss_of(model, x)
            with_compiled_autograd(graphs, loss) if compiled and rank == 0 else loss.backward()

    trained(store, partial(body, compiled=True), plain=body)
    assert graphs.made and not [each for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.slow
def test_an_ordinary_backward_pass_in_a_compiled_function_overlaps_and_has_no_hook_compiled(store, caplog, graphs):
    compiled = torch.compile(lambda loss: loss.backward(), backend=graphs)

    def body(model, x, position, rank):
        (compiled if rank == 0 else torch.Tensor.backward)(loss_of(model, x))

    assert trained(store, body, plain=backward) == [0] + [2] * (TOTAL - 1)
    assert not graphs.made and BLAME not in caplog.text


@pytest.mark.slow
def test_a_loop_that_drops_the_gradients_of_compiled_autograd_is_refused(store, graphs):
    model, optimizer = experts()

    def run():
        for step in DataParallel(Crew(Harbour(store, 1), 0), model, optimizer).steps(2):
            with_compiled_autograd(graphs, loss_of(model, step.shard(X)))
            optimizer.zero_grad(set_to_none=False)

    with pytest.raises(RuntimeError, match="dropped its gradients after the backward pass"):
        run()

"""Gradients on a side stream, which the imitated device gets for this test."""

import logging
from contextlib import contextmanager
from functools import partial

import pytest
import torch
from torch import nn

import coxless
from coxless.training import DataParallel, batch_at
from coxless.training.group import bucket
from coxless_traces.testkit.gpu import FakeNccl, gpu
from coxless_traces.testkit.gpu.device import numbers_of
from tests.impl.training.gpu.jobs import X

pytestmark = pytest.mark.processes
STEPS = 4


class Stream:
    """Its work runs only when something waits for it."""

    def __init__(self):
        self.queue = []

    def synchronize(self):
        while self.queue:
            self.queue.pop()()

    def query(self):
        return not self.queue

    def record_event(self):
        return self

    def wait_stream(self, other):
        other.synchronize()


def on_a_side_stream(weight):
    """Has the gradient of a weight accumulated on a stream of its own, and returns that stream."""
    main, side, mark = Stream(), Stream(), bucket.mark_copy_on_write
    current = [main]

    @contextmanager
    def stream(chosen):
        current.append(chosen)
        yield
        current.pop()

    def enqueue(_):
        memory = numbers_of(weight.grad).numpy()  # as a kernel, this writes unnoticed
        side.queue.append(partial(memory.__setitem__, ..., memory.copy()))
        memory.fill(0)
        current.append(side)

    def mark_on_its_own_stream(gradient):  # as torch 2.16
        if (gradient is weight.grad) == (current[-1] is side):
            mark(gradient)

    weight.register_post_accumulate_grad_hook(enqueue)
    # A hook of the node runs after those of the tensor.
    side.node = torch.autograd.graph.get_gradient_edge(weight).node
    side.node.register_hook(lambda *_: current.remove(side))
    torch.fakegpu.current_stream, torch.fakegpu.stream = lambda device: current[-1], stream
    bucket.mark_copy_on_write = mark_on_its_own_stream
    return side


def layers():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(4)))


def rows_at(position):
    return batch_at(position, samples=len(X), batch_size=12)


def train():
    model, events, early, warnings = layers().to(gpu()), [], [], []
    logging.getLogger("coxless.training.update.reducer").addFilter(lambda record: warnings.append(record.msg))
    side = on_a_side_stream(model[3].weight)
    with coxless.join_from_env(min_ranks=2) as crew:
        options = {"backend": FakeNccl, "bucket_bytes": 128, "observer": lambda name, *_: events.append(name)}
        trainer = DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=1), **options)
        trainer.local("side", "events")
        for step in trainer.steps(STEPS):
            before = events.count("bucket")
            model(X[step.shard(rows_at(step.position))].to(gpu())).square().mean().backward()
            side.synchronize()  # as autograd does at the end of a pass
            early.append(events.count("bucket") - before)
    return [parameter.detach().cpu() for parameter in model.parameters()], early, events.count("bucket"), warnings


def test_a_bucket_waits_for_the_streams_of_all_its_gradients(crew):
    plain = layers()
    optimizer = torch.optim.SGD(plain.parameters(), lr=1)
    for position in range(STEPS):
        optimizer.zero_grad()
        plain(X[rows_at(position)]).square().mean().backward()
        optimizer.step()
    for weights, early, sent, warnings in crew(2, train).results:
        torch.testing.assert_close(weights, list(plain.parameters()))
        assert (early, sent, warnings) == ([0, 1, 1, 1], 2 * STEPS, [])

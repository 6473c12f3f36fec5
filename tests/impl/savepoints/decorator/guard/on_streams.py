"""The ranks of the tests of collectives that only order the stream, on the imitation of NCCL."""

import os
from contextlib import suppress
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import coxless
from coxless.savepoints.decorator.guard import nccl
from coxless.savepoints.decorator.guard.gloo import GlooChannel
from coxless.training.group.epoch_group import BACKENDS
from coxless_traces.testkit.gpu import FakeNccl, gpu
from tests.impl.savepoints.decorator.guard import scripts
from tests.impl.savepoints.decorator.guard.entries import entry, meet, raised, rank
from tests.impl.savepoints.decorator.guard.on_nccl import Nccl, aborted
from tests.project.tiers.polling import until


def _ddp(network=scripts.network):
    return DistributedDataParallel(network(), bucket_cap_mb=1e-4)


def _fsdp():
    model, mesh = scripts.network(), init_device_mesh("cpu", (2,))
    fully_shard(model[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)


def _step(model):
    model(scripts.numbers(5, 4)).square().mean().backward()


def _spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def _steady(make, backend):
    """The gradients of five steps; how many collectives the host has waited for; whether they were spared receipts."""
    with mock.patch.object(nccl, "CONFIRM_EVERY", 600), entry() as groups:
        dist.init_process_group(backend)
        model = make()
        _step(model)
        _step(model)  # DDP has agreed on its buckets
        groups.settle()
        meet()
        with _spy(nccl.NcclChannel, "start") as awaited, _spy(GlooChannel, "start") as receipts:
            for _ in range(5):
                _step(model)
            counts = awaited.call_count, receipts.call_count <= 1  # the thread may not yet have fallen asleep
        groups.settle()
        meet()
    return [getattr(each.grad, "_local_tensor", each.grad) for each in model.parameters()], counts


def steady(make):
    gradients, counts = _steady(make, "cpu:nccl")
    return scripts.same(gradients, _steady(make, "gloo")[0]), counts


def _in_backward(call):
    (leaf := torch.ones(1, requires_grad=True)).register_hook(lambda _: call())
    leaf.sum().backward()


def _ahead():
    """Rank 1 launches only after the wait of rank 0 has returned. Then nobody waits, and yet nothing stays pending."""
    with entry() as groups:
        dist.init_process_group("fakegpu:nccl")
        tensors = [torch.full((2,), float(number)).to(gpu()) for number in range(20)]
        if rank() == 1:
            meet()
        _in_backward(lambda: [dist.all_reduce(each) for each in tensors] and None)
        if rank() == 0:
            meet()
        sums, forgotten = [each.tolist()[0] for each in tensors], until(lambda: not groups._supervisor.pending)
        meet()
        return sums == list(range(0, 40, 2)), forgotten


def _uneven():
    """The rank that has joined makes DDP's collectives outside of a backward pass, and so waits for them."""
    with entry() as groups:
        dist.init_process_group("cpu:nccl")
        with Join([model := _ddp()]):
            scripts.train(model, steps=1 + rank())
        groups.settle()
        dist.all_reduce(total := torch.ones(1))
        meet()
        return total.item()


def _destroyed_in_a_handler():
    with entry() as groups:
        dist.init_process_group("cpu:nccl")
        _step(_ddp())
        with suppress(StopIteration):
            try:
                raise StopIteration
            finally:
                dist.destroy_process_group()
        return raised(groups.settle)


def _after_stale_gradients(path):
    """What the backward pass, the code after it, and `settle` raise. Only a receipt tells rank 0 of the abort."""
    other = []

    def prepare():
        other.append(dist.new_group(backend="gloo", ranks=[0]))
        return partial(_step, _ddp(partial(torch.nn.Linear, 4, 2)))

    path.write_text("an earlier model")
    uses = {
        "nothing": lambda: None,
        "collective of another group": lambda: rank() or dist.barrier(other[-1]),
        "torch.save": partial(torch.save, {}, path),
    }
    with mock.patch.object(nccl, "CONFIRM_EVERY", 600):
        return {name: aborted(prepare, use) for name, use in uses.items()}, path.read_bytes()


def _set_up():
    gpu()
    BACKENDS["nccl"] = Nccl


def with_ddp(folder):
    _set_up()
    return {
        "steady": steady(_ddp),
        "ahead": _ahead(),
        "uneven": _uneven(),
        "destroyed": _destroyed_in_a_handler(),
        "stale": _after_stale_gradients(folder / f"model{rank()}.pt"),
    }


def with_fsdp():
    _set_up()
    return steady(_fsdp), aborted(lambda: partial(_step, _fsdp()))[-1]


def trained(backend, aborts_at=None):
    """The weights that an elastic function ends with. Rank 1 may abort an all-reduce half-way, and die."""
    _set_up()

    @coxless.elastic
    def train():
        dist.init_process_group(backend)
        torch.manual_seed(0)
        model = DistributedDataParallel(torch.nn.Linear(4, 2))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in coxless.track(model, optimizer, every=1).range(6):
            if (step, dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (aborts_at, 1, "0"):
                FakeNccl.abort_next_collective(partial(os._exit, 1))
            optimizer.zero_grad()
            model(scripts.numbers(5, 4, seed=step)).square().mean().backward()
            optimizer.step()
        return model.module.weight.tolist()

    return train(), os.environ["TORCHELASTIC_RESTART_COUNT"]

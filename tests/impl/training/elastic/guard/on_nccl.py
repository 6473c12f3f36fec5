"""The ranks of the tests with the imitation of NCCL."""

import threading

import torch
import torch.distributed as dist

from coxless.training.elastic.guard import Groups
from coxless.training.group.epoch_group import BACKENDS
from coxless_traces.testkit.gpu import FakeNccl, gpu, synchronize
from coxless_traces.testkit.gpu.device import DeviceTensor, numbers_of
from tests.impl.training.elastic.guard import scripts
from tests.impl.training.elastic.guard.entries import entry, eventually, meet, meeting_keys, raised, rank, size


class _Carried:
    """Work that Gloo does on a thread."""

    def __init__(self, *launches):
        works = [launch() for launch in launches]
        self._thread = threading.Thread(target=lambda: [work.wait() for work in works], daemon=True)
        self._thread.start()

    def is_completed(self):
        return not self._thread.is_alive()

    def wait(self):
        self._thread.join()


class Nccl(FakeNccl):
    """With what DistributedDataParallel needs, also on the CPU. As in NCCL, a send blocks unless it is in a batch."""

    batch = None

    def allreduce(self, tensors, options=None):
        assert options is None or options.asyncOp, "torch would return no work"
        return super().allreduce([DeviceTensor(numbers_of(tensors[0]))])

    def broadcast(self, tensors, options):
        return super().broadcast([DeviceTensor(numbers_of(tensors[0]))], options)

    def allgather(self, outputs, inputs, options):
        return _Carried(lambda: self._gloo.allgather(outputs, inputs))

    def send(self, tensors, peer, tag):
        return self._with_peer(lambda: self._gloo.send([numbers_of(tensors[0])], peer, 0))

    def recv(self, tensors, peer, tag):
        return self._with_peer(lambda: self._gloo.recv([numbers_of(tensors[0])], peer, 0))

    def _with_peer(self, launch):
        if self.batch is not None:
            return self.batch.append(launch)
        work = _Carried(launch)
        work.wait()
        return work

    def _start_coalescing(self, device):
        self.batch = []

    def _end_coalescing(self, device):
        launches, self.batch = self.batch, None
        return _Carried(*launches)


def _ones(factor=1):
    return torch.full((2,), float(factor * (rank() + 1))).to(gpu())


def _results():
    dist.init_process_group("cpu:gloo,fakegpu:nccl", device_id=gpu())
    dist.all_reduce(total := _ones())
    dist.all_gather_object(gathered := [None] * size(), rank())
    group = dist.new_group(backend="fakegpu:nccl")
    dist.barrier(group)
    # The ranks wait in different orders, and rank 1 only after rank 0 has had its result.
    works = [dist.all_reduce(tensor, group=group, async_op=True) for tensor in (_ones(2), _ones(3))]
    if rank() == 1:
        meet()
    sums = [work.get_future().wait()[0].tolist() for work in (works if rank() else works[::-1])]
    if rank() == 0:
        meet()
    came, other = _ones(0), 1 - rank()
    for work in dist.batch_isend_irecv([dist.P2POp(dist.isend, _ones(), other), dist.P2POp(dist.irecv, came, other)]):
        work.wait()
    (dist.send if rank() else dist.recv)(sent := _ones(5), other)
    return {
        "sums": [total.tolist(), *sorted(sums)],
        "objects": gathered,
        "from the other": (came.tolist(), sent.tolist()),
        "name": group.name(),
        "misuses": [raised(dist.all_reduce, torch.ones(1), group=group)[1], raised(dist.recv, came)[1]],
    }


def _training(backend):
    with entry():
        dist.init_process_group(backend)
        weights = scripts.ddp(), scripts.ddp_with_hook()
        meet()
    return weights


def _with_a_backend_of_torch():
    """The real NCCL is called through torch's dispatcher, and the imitation is not."""
    BACKENDS["nccl"] = BACKENDS["gloo"]
    try:
        return _training("cpu:nccl")
    finally:
        BACKENDS["nccl"] = Nccl


def _aborted(prepare):
    """Rank 1 aborts half-way, as after a failure. Then rank 0's work completes without an error, with old numbers."""
    with entry() as groups:
        dist.init_process_group("cpu:nccl")
        operation = prepare()
        operation()
        operation()
        meet()
        if rank() == 1:
            FakeNccl.abort_next_collective(dist.group.WORLD.abort)
        error = raised(operation)
        meet()
        return error and error[0], raised(groups.settle)[0]


def _backward():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    return lambda: model(torch.ones(2)).sum().backward()


def _stuck_in_the_device():
    trouble = []
    with entry(lookout=lambda: trouble[0] if trouble else None) as groups:
        dist.init_process_group("fakegpu:nccl")
        meet()
        if rank() == 0:
            trouble.append("rank 1 is silent")
            work = dist.all_reduce(_ones(), async_op=True)
            synchronize()
            error = raised(work.wait)
        meet()
        return (error[0], groups.failure) if rank() == 0 else None


def everything():
    gpu()
    BACKENDS["nccl"] = Nccl
    with entry() as groups:
        seen = _results() | {"failure": groups.failure}
        meet()
    seen["as with Gloo"] = scripts.same(_training("cpu:nccl"), _training("gloo"))
    seen["as with Gloo"] &= scripts.same(_with_a_backend_of_torch(), _training("gloo"))
    seen["aborted"] = [_aborted(lambda: lambda: dist.all_reduce(torch.ones(2))), _aborted(_backward)]
    seen["stuck"] = _stuck_in_the_device()
    with Groups(dist.HashStore(), "alone", 0, 1, watch=lambda: None):
        dist.init_process_group("fakegpu:nccl")
        dist.all_reduce(alone := _ones())
        seen["alone"] = alone.tolist()
    meet()
    ours = ("coxless-guard", "coxless-receipts", "coxless-sentinel")
    seen["tidy"] = eventually(
        lambda: not meeting_keys() and all(each.name not in ours for each in threading.enumerate())
    )
    return seen

"""The ranks of the tests with the imitation of NCCL."""

import threading
from contextlib import suppress
from unittest import mock

import torch
import torch.distributed as dist

from coxless.savepoints.decorator.guard import groups as groups_module
from coxless.savepoints.decorator.guard.groups import Groups
from coxless.savepoints.decorator.guard.work import GuardedWork
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.training.group.epoch_group import BACKENDS
from coxless_traces.testkit.gpu import FakeNccl, gpu, synchronize
from coxless_traces.testkit.gpu.device import DeviceTensor, numbers_of, selected_device
from tests.impl.savepoints.decorator.guard import scripts
from tests.impl.savepoints.decorator.guard.entries import entry, meet, meeting_keys, raised, rank, size
from tests.project.tiers.polling import until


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


class _OnTheCpu:
    """Work on tensors of the CPU, whose stream is the thread that calls. `then` completes the result."""

    def __init__(self, work, outputs, then=lambda: None):
        self._work, self._outputs, self._then = work, outputs, [then]

    def is_completed(self):
        return self._work.is_completed()

    def wait(self):
        self._work.wait()
        with _finishing, torch.no_grad():
            while self._then:
                self._then.pop()()

    block_current_stream = wait

    def get_future(self):
        self.wait()
        (future := torch.futures.Future()).set_result(self._outputs)
        return future


_finishing = threading.Lock()


class Nccl(FakeNccl):
    """With what DDP and FSDP2 need, also on the CPU. As in NCCL, a send blocks unless it is in a batch."""

    batch = None
    is_eager = False

    def eager_connect_single_device(self, device):
        super().eager_connect_single_device(device)
        self.is_eager = threading.current_thread() is not threading.main_thread()

    def allreduce(self, tensors, options=None):
        assert options is None or options.asyncOp, "torch would return no work"
        work = super().allreduce([DeviceTensor(numbers_of(tensors[0]))])
        return _OnTheCpu(work, tensors) if tensors[0].is_cpu else work

    def broadcast(self, tensors, options):
        work = super().broadcast([DeviceTensor(numbers_of(tensors[0]))], options)
        return _OnTheCpu(work, tensors) if tensors[0].is_cpu else work

    def all_gather_single(self, output, own, options):
        rows = torch.zeros(self._size, own.numel(), dtype=own.dtype)
        rows[self._rank] = own.flatten()
        return _OnTheCpu(self.allreduce([rows]), [output], lambda: output.data.copy_(rows.view_as(output)))

    def reduce_scatter_single(self, output, whole, options):
        total, divisor = whole.clone(), self._size if options.reduceOp == dist.ReduceOp.AVG else 1
        part = total.view(self._size, -1)[self._rank]
        return _OnTheCpu(self.allreduce([total]), [output], lambda: output.data.copy_(part / divisor))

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
        "eager": group._get_backend(gpu()).is_eager,
        "misuses": [raised(dist.all_reduce, torch.ones(1), group=group)[1], raised(dist.recv, came)[1]],
    }


def _training(backend, names):
    with entry() as groups:
        dist.init_process_group(backend)
        results = [getattr(scripts, name)() for name in names]
        groups.settle()
        meet()
    return results


def as_with_gloo(backend, *names):
    return scripts.same(_training(backend, names), _training("gloo", names))


def _with_a_backend_of_torch():
    """The real NCCL is called through torch's dispatcher, and the imitation is not."""
    with (
        mock.patch.dict(BACKENDS, nccl=BACKENDS["gloo"]),
        mock.patch.object(dist.Work, "block_current_stream", dist.Work.wait),  # Gloo's needs CUDA
    ):
        return as_with_gloo("cpu:nccl", "ddp", "ddp_with_hook")


def aborted(prepare, afterwards=lambda: None):
    """Rank 1 aborts half-way, as after a failure. Then rank 0's work completes without an error, with old numbers."""
    with entry() as groups:
        dist.init_process_group("cpu:nccl")
        operation = prepare()
        operation()
        operation()
        groups.settle()
        meet()
        if rank() == 1:
            FakeNccl.abort_next_collective(dist.group.WORLD.abort)
        errors = [raised(operation), raised(afterwards), raised(groups.settle)]
        meet()
        return [error and error[0] for error in errors]


def _completing_thread():
    """The device of the thread that completes a future for which nobody waits."""
    seen = []
    with entry():
        dist.init_process_group("fakegpu:gloo")
        work = GuardedWork(dist.group.WORLD._supervisor, None, transfer := mock.Mock(), 60, gpu())
        torch.futures.Future.add_done_callback(work.get_future(), lambda _: seen.append(selected_device()))
        (thread := threading.Thread(target=transfer.when_ended.call_args[0][0], args=(list,))).start()
        thread.join()
        work.give_up()
        meet()
    return seen == [gpu()]


def _on_another_device():
    with entry(), mock.patch.object(groups_module, "device_for", return_value=torch.device("fakegpu", 1)):
        dist.init_process_group("fakegpu:nccl")
        error = raised(dist.all_reduce, _ones())
        meet()
    return error


def _is_stuck_after(error, synchronize):
    groups = Groups(dist.HashStore(), "alone", 0, 1, watch=lambda: None)
    with mock.patch.object(torch.fakegpu, "synchronize", synchronize), suppress(Reenter), groups:
        dist.init_process_group("fakegpu:nccl")
        if error:
            raise Reenter
    return groups.is_stuck


def _devices_after_a_fault():
    """Whether it is stuck on a sound device, a broken one and a busy one; and on a broken one without a fault."""
    broken, free = mock.Mock(side_effect=RuntimeError("CUDA error: an illegal memory access")), threading.Event()
    seen = [_is_stuck_after(True, synchronize), _is_stuck_after(True, broken)]
    with mock.patch.object(groups_module, "SYNCHRONIZE_WITHIN", 0.01):
        seen.append(_is_stuck_after(True, lambda _: free.wait()))
    free.set()
    return [*seen, _is_stuck_after(False, broken)]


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
    seen["as with Gloo"] = [as_with_gloo("cpu:nccl-legacy", "ddp", "ddp_with_hook"), _with_a_backend_of_torch()]
    seen["aborted"] = aborted(lambda: lambda: dist.all_reduce(torch.ones(2)))
    seen["future on its device"] = _completing_thread()
    seen["another device"] = _on_another_device()
    seen["is stuck"] = _devices_after_a_fault()
    seen["stuck"] = _stuck_in_the_device()
    with Groups(dist.HashStore(), "alone", 0, 1, watch=lambda: None):
        dist.init_process_group("fakegpu:nccl")
        dist.all_reduce(alone := _ones())
        seen["alone"] = alone.tolist()
    meet()
    ours = ("coxless-guard", "coxless-receipts", "coxless-sentinel")
    seen["tidy"] = until(lambda: not meeting_keys() and all(each.name not in ours for each in threading.enumerate()))
    return seen

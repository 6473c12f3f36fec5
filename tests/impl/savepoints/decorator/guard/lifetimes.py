"""Ranks that make and end groups in many ways, and many times."""

import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed import init_process_group
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from coxless.savepoints.decorator.guard.groups import Groups
from coxless.savepoints.decorator.unwinding import Reenter
from tests.impl.savepoints.decorator.guard.entries import (
    entry,
    failing,
    meet,
    meeting_keys,
    raised,
    rank,
    resources,
    size,
    without_collector,
)
from tests.project.tiers.polling import until


def _misuses():
    return {
        "shape": raised(dist.all_gather, [torch.empty(3)] * size(), torch.ones(2)),
        "parts": raised(dist.reduce_scatter_single, torch.empty(5), torch.ones(3))[0],
        "root": raised(dist.group.WORLD.broadcast, torch.ones(1), 7),
        "operation": raised(dist.all_reduce, torch.ones(2), dist.ReduceOp.BAND),
        "future": raised(lambda: dist.all_reduce(torch.ones(2), dist.ReduceOp.BAND, async_op=True).get_future().wait())
        is not None,
        "dtype": raised(dist.all_reduce, torch.ones(2).to(torch.float8_e4m3fn)),
        "ranks": raised(dist.new_group, [0, 9]),
        "twice": raised(init_process_group, "gloo"),
    }


def _sum():
    dist.all_reduce(total := torch.ones(1))
    return total.item()


class _Asking(torch.utils.data.Dataset):
    def __len__(self):
        return 1

    def __getitem__(self, index):
        return dist.get_rank(), raised(dist.barrier)[1]


def beginnings(folder):
    """The ways in which scripts make and end their groups, and what they get wrong."""
    seen, hook, before = {}, sys.excepthook, dict(os.environ)
    init_process_group("gloo")
    seen["outside"] = raised(entry().__enter__)
    seen["plain misuses"] = _misuses()
    meet()  # Gloo's barrier may raise the error of the operation before it
    dist.destroy_process_group()
    sys.excepthook = hook
    explicit = {"rank": rank(), "world_size": size()}
    ways = [
        {"backend": None},
        {"backend": "cpu:gloo", "init_method": "env://", "timeout": timedelta(minutes=2)},
        {"backend": "gloo", "init_method": "tcp://127.0.0.1:1", **explicit},
        {"backend": "gloo", "init_method": f"file://{folder}/meeting", **explicit},
        {"backend": "gloo", "store": dist.HashStore(), **explicit},
    ]
    with entry() as groups:
        for way in ways:
            init_process_group(**way)
            seen.setdefault("ways", []).append(
                (_sum(), dist.get_backend() == (way["backend"] or "undefined"), dist.group.WORLD.group_name)
            )
            dist.all_reduce(late := torch.ones(1), async_op=True)
            dist.destroy_process_group()
            seen.setdefault("completed by destroy", []).append(late.item())
        seen["other size"] = raised(init_process_group, "gloo", rank=rank(), world_size=5)
        seen["no GPU"] = raised(init_process_group, "nccl")
        seen["other backend"] = raised(init_process_group, "mpi")
        init_process_group("gloo")
        seen["misuses"] = _misuses()
        seen["after misuses"] = _sum(), groups.failure
        own = dist.group.WORLD.get_group_store()
        own.set(f"from {rank()}", str(rank()))
        seen["store"] = own.get(f"from {1 - rank()}")
        (seen["worker"],) = DataLoader(_Asking(), batch_size=None, num_workers=1, multiprocessing_context="fork")
        if rank() == 0:
            work = dist.all_reduce(slow := torch.ones(1), async_op=True)
            seen["own timeout"] = raised(work.wait, timedelta(seconds=0.01))
        meet()
        seen["after the worker"] = (work.wait() and slow.item()) if rank() == 0 else _sum()
        old = dist.new_group()
        meet()
    with entry():
        seen["old group"] = raised(old.barrier)
    with Groups(dist.HashStore(), "alone", 0, 1, watch=lambda: None):
        init_process_group("gloo")
        seen["alone"] = os.environ["RANK"], os.environ["WORLD_SIZE"], os.environ["LOCAL_RANK"], _sum()
    seen["left behind"] = dist.is_initialized(), sys.excepthook is hook, dict(os.environ) == before
    meet()
    seen["keys"] = until(lambda: not meeting_keys())
    return seen


def many_entries(count):
    """Descriptors and threads after the first entries and after all, while each model, mesh and error is kept."""
    kept = []

    def enter(number):
        fail = failing(number % 9 if number % 2 == rank() else -1, [])
        # Now and then Gloo misses that a connection has closed, and keeps its threads until the timeout.
        with entry(on_collective=fail, timeout=timedelta(seconds=10)):
            try:
                init_process_group("gloo")
                kept.append(dist.group.WORLD)
                kept.append(init_device_mesh("cpu", (1, size())))
                kept.append(dist.irecv(torch.ones(1), 1 - rank(), tag=5))
                kept.append(dist.all_reduce(torch.ones(1), async_op=True))
                kept.append(model := DistributedDataParallel(torch.nn.Linear(2, 2)))
                model(torch.ones(2)).sum().backward()
                dist.reduce_scatter_single(torch.ones(1), torch.ones(size()))
                dist.barrier()
            except Reenter as error:
                kept.append(error)
            meet()

    threads = resources()[1]
    enter(8)
    # One thread stays, for the backends of later entries.
    until(lambda: resources()[1] <= threads + 1)
    first = resources()
    without_collector(lambda: [enter(number) for number in range(count)])
    until(lambda: resources()[0] <= first[0] and resources()[1] <= first[1])
    meet()
    return first, resources(), until(lambda: not meeting_keys()), sum(isinstance(each, Reenter) for each in kept)

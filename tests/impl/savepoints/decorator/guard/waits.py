"""Ranks of which one waits for another that stands still."""

import time
from contextlib import suppress
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist
from torch.distributed import init_process_group
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

from tests.impl.savepoints.decorator.guard import scripts
from tests.impl.savepoints.decorator.guard.entries import entry, meet, raised, rank, size


def _backward(hook=None, **options):
    model = DistributedDataParallel(torch.nn.Linear(2, 2), **options)
    if hook is not None:
        model.register_comm_hook(None, hook)
    loss = model(torch.ones(2)).sum()
    return lambda model=model: loss.backward()


def _polling():
    work = dist.all_reduce(torch.ones(1), async_op=True)
    while not work.is_completed():
        time.sleep(0.01)


def _ones():
    return torch.ones(size())


WAITS = {
    "all_reduce": lambda: partial(dist.all_reduce, _ones()),
    "reduce_scatter": lambda: partial(dist.reduce_scatter_single, torch.ones(1), _ones()),
    "object": lambda: partial(dist.broadcast_object_list, [None], 1),
    "send": lambda: partial(dist.send, _ones(), 1),
    "recv": lambda: partial(dist.recv, _ones(), 1),
    "recv from any": lambda: partial(dist.recv, _ones()),
    "monitored_barrier": lambda: dist.monitored_barrier,
    "future": lambda: lambda: dist.all_reduce(_ones(), async_op=True).get_future().wait(),
    "functional": lambda: lambda: scripts.functional.all_reduce(_ones(), "sum", dist.group.WORLD).wait(),
    "new_group": lambda: dist.new_group,
    "subgroup": lambda: partial(dist.barrier, dist.new_group(backend="gloo", timeout=timedelta(days=10_000))),
    "store": lambda: partial(dist.group.WORLD.get_group_store().get, "never"),
    "backward": _backward,
    "backward with a hook": partial(_backward, default_hooks.allreduce_hook),
}
"""Each makes what it needs together with the others, and returns a call that waits for them."""

WAITS_ELSEWHERE = {
    "chained future": lambda: lambda: dist.barrier(async_op=True).get_future().then(lambda f: f.value()).wait(),
    "static graph": partial(_backward, static_graph=True),
    "polling": lambda: _polling,
}


def _alone(prepare, asked):
    """Rank 0 waits for ranks that stand still, with their sockets open."""
    trouble = []
    with entry(**({asked: lambda: trouble[0] if trouble else None} if asked else {})) as groups:
        init_process_group("gloo")
        wait = prepare()
        meet()
        trouble.append("rank 1 is silent")
        error = raised(wait) if rank() == 0 else None
        meet()
        return error and error[0], groups.failure, raised(dist.barrier)[0] if rank() == 0 else None


def _short_timeout():
    group = dist.new_group()
    group.set_timeout(timedelta(seconds=0.1))
    return partial(dist.barrier, group)


def waits(names):
    return {name: _alone((WAITS | WAITS_ELSEWHERE)[name], "watch" if name in WAITS else "lookout") for name in names}


def _patient_barrier():
    with entry():
        init_process_group("gloo")
        dist.group.WORLD.set_timeout(timedelta(seconds=0.1))
        time.sleep(0.6 * rank())
        error = raised(dist.barrier, timeout=timedelta(minutes=1))
        meet()
    return error


def other_ends():
    seen = {}
    seen["destroyed"] = destroyed_after_an_error()
    seen["patient barrier"] = _patient_barrier()
    seen["timeout"] = _alone(_short_timeout, None)
    for name, options in (
        ("init", {"watch": lambda: "rank 1 is silent"}),
        ("init in time", {"timeout": timedelta(seconds=0.2)}),
    ):
        with entry(**options):
            seen[name] = raised(init_process_group, "gloo") if rank() == 0 else None
        meet()
    return seen


def destroyed_after_an_error():
    """The script raises while a future is pending, and destroys its group in a `finally`."""
    with entry() as groups:
        init_process_group("gloo")
        meet()
        if rank() == 0:
            with suppress(KeyError):
                try:
                    future = dist.all_reduce(_ones(), async_op=True).get_future()
                    raise KeyError
                finally:
                    dist.destroy_process_group()
            error = raised(future.wait)
        meet()
    return (error, groups.failure) if rank() == 0 else None


def ending_with_pending_work():
    """Rank 0 ends its process right after it has left a backward pass."""
    trouble = []
    with entry(watch=lambda: trouble[0] if trouble else None):
        init_process_group("gloo")
        backward = _backward(default_hooks.allreduce_hook)
        meet()
        if rank() == 0:
            trouble.append("rank 1 is silent")
            return "left" if raised(backward)[0] == "Reenter" else "stayed"
        time.sleep(0.3)
    return None

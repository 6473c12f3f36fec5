"""Ranks that compare what the scripts compute in an entry with what they compute without."""

import torch
import torch.distributed as dist
from torch.distributed import init_process_group
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from coxless.savepoints.decorator.guard.groups import Groups
from coxless.savepoints.decorator.unwinding import Reenter
from tests.impl.savepoints.decorator.guard import scripts
from tests.impl.savepoints.decorator.guard.entries import entry, failing, meet, raised, rank, size, store


def plain(names):
    init_process_group("gloo")
    results = {name: getattr(scripts, name)() for name in names}
    dist.barrier()
    dist.destroy_process_group()
    return results


def compared(names):
    """Whether each script gives what it gives on plain Gloo, also in a second entry."""
    expected, seen = plain(names), []
    for _ in range(2):
        with entry():
            seen.append(plain(names))
    return {name: [scripts.same(each[name], expected[name]) for each in seen] for name in names}


def each_operation_fails(names):
    """By script: for each of its operations, how the entry has ended when that one failed on the last rank."""
    outcomes = {}
    for name in names:
        with entry(on_collective=failing(-1, operations := [])):
            init_process_group("gloo")
            expected = getattr(scripts, name)()
            meet()
        counts = [None] * size()
        with entry():
            init_process_group("gloo")
            dist.all_gather_object(counts, len(operations))
            meet()
        for number in range(counts[-1]):
            key, fail = f"failed/{name}/{number}", failing(number if rank() == size() - 1 else -1, [])
            with entry(on_collective=fail, watch=lambda key=key: "no" if store().check([key]) else None) as groups:
                try:
                    init_process_group("gloo")
                    outcome = "true result" if scripts.same(getattr(scripts, name)(), expected) else "wrong result"
                    dist.barrier()
                except Reenter, RuntimeError:  # torch wraps what the callback of a future raises
                    outcome = "left" if raised(groups.settle) else "raised without a failure"
            store().set(key, "1")
            outcomes.setdefault(name, []).append(outcome)
    return outcomes


def _compiled(tensor):
    total = tensor + dist.get_rank()
    dist.all_reduce(total)
    return total * dist.get_world_size()


def other_places():
    """What a compiled function and a sharded product give in three entries: as started, alone, with swapped ranks."""
    function, seen = torch.compile(_compiled, backend="eager", fullgraph=True), []
    for number, place in enumerate([(rank(), 2), (0, 1), (1 - rank(), 2)]):
        with Groups(store(), f"place{number}", *place, watch=lambda: None):
            init_process_group("gloo")
            whole = distribute_tensor(torch.arange(2.0), init_device_mesh("cpu", (place[1],)), [Replicate()])
            part = (whole + 1).redistribute(placements=[Shard(0)])
            seen.append((function(torch.ones(1)).item(), part.to_local().tolist(), (part * 2).full_tensor().tolist()))
            meet()
    return seen

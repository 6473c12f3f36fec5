"""Plain uses of torch.distributed, which know nothing of coxless. Each returns what it has computed."""

import copy
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import Replicate, Shard, distribute_tensor
from torch.nn.parallel import DistributedDataParallel


def numbers(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(100 * seed + dist.get_rank()))


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 9), nn.BatchNorm1d(9), nn.Tanh(), nn.Linear(9, 2))


def tensors():
    rank, size = dist.get_rank(), dist.get_world_size()
    out = {name: numbers(2 * size, seed=seed) for seed, name in enumerate(("sum", "max", "sent", "reduced", "async"))}
    dist.all_reduce(out["sum"])
    dist.all_reduce(out["max"], dist.ReduceOp.MAX)
    dist.broadcast(out["sent"], size - 1)
    dist.reduce(out["reduced"], 0)
    out["reduced"] = out["reduced"] if rank == 0 else None
    out["future"] = dist.all_reduce(out["async"], async_op=True).get_future().then(lambda f: f.value()[0] * 2).wait()
    dist.all_gather(out.setdefault("list", [torch.empty(2) for _ in range(size)]), numbers(2))
    dist.all_gather_single(out.setdefault("flat", torch.empty(2 * size)), numbers(2))
    dist.gather(numbers(2), out.setdefault("gathered", [torch.empty(2) for _ in range(size)] if rank == 0 else None))
    if hasattr(dist, "gather_single"):
        try:
            dist.gather_single(numbers(2), out.setdefault("at root", torch.zeros(2 * size) if rank == 0 else None), 0)
        except RuntimeError as error:  # in torch 2.16 only NCCL has it
            out["at root"] = str(error)
    dist.scatter(out.setdefault("scattered", torch.empty(2)), list(numbers(size, 2)) if rank == 0 else None, 0)
    dist.reduce_scatter(out.setdefault("part", torch.empty(2)), list(numbers(size, 2)))
    dist.reduce_scatter_single(out.setdefault("flat part", torch.empty(2)), numbers(2 * size), dist.ReduceOp.AVG)
    dist.all_to_all_single(out.setdefault("exchanged", torch.empty(size)), numbers(size))
    with dist._coalescing_manager():
        for tensor in out.setdefault("coalesced", [numbers(3), numbers(5)]):
            dist.all_reduce(tensor)
    work = dist.all_reduce(numbers(3), async_op=True)
    while not work.is_completed():
        pass
    out["result"] = work.result()
    dist.all_reduce(sparse := numbers(3).relu().to_sparse())
    dist.barrier()
    dist.monitored_barrier()
    return out | {"sparse": sparse.to_dense()}


def objects():
    rank, size = dist.get_rank(), dist.get_world_size()
    dist.all_gather_object(gathered := [None] * size, {"rank": "x" * rank})
    dist.broadcast_object_list(sent := [rank, "text"], size - 1)
    dist.gather_object(rank, at_root := [None] * size if rank == 0 else None)
    dist.scatter_object_list(mine := [None], list(range(10, 10 + size)))
    return gathered, sent, at_root, mine


def point_to_point():
    rank, size = dist.get_rank(), dist.get_world_size()
    after, before = (rank + 1) % size, (rank - 1) % size
    came, sources, things = torch.zeros(3, 2), [], [rank]
    for work in dist.batch_isend_irecv(
        [dist.P2POp(dist.isend, numbers(2), after), dist.P2POp(dist.irecv, came[0], before)]
    ):
        work.wait()
    sending = dist.isend(numbers(2, seed=1), after, tag=7)
    sources.append(dist.recv(came[1], tag=7))
    sending.wait()
    if rank == 0:
        dist.send(numbers(2, seed=2), 1)
        dist.send_object_list(["thing"], 1)
    if rank == 1:
        sources.append(dist.recv(came[2], 0))
        dist.recv_object_list(things, 0)
    return came, sources, things


def subgroups():
    rank, size, out = dist.get_rank(), dist.get_world_size(), []
    # Each rank makes one: torch 2.16 counts these groups, too, and names the later ones by that count.
    groups = [dist.new_group([0, 1] if rank < 2 else [rank], use_local_synchronization=True)]
    groups += [
        dist.new_group([0, size - 1], backend="gloo", timeout=timedelta(days=10_000)),
        dist.new_group([1]),
        dist.new_group(backend="cpu:gloo", group_desc="all"),
    ]
    for group in groups:
        if group != dist.GroupMember.NON_GROUP_MEMBER:
            dist.all_reduce(tensor := numbers(3), group=group)
            names = dist.get_backend(group), group.group_name, group.group_desc
            out.append((tensor, names, dist.get_rank(group), dist.get_process_group_ranks(group)))
    return out


def train(model, parameters=None, steps=2):
    optimizer = parameters or torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(steps):
        optimizer.zero_grad()
        model(numbers(5, 4, seed=step)).square().mean().backward()
        optimizer.step()
    return copy.deepcopy(model.state_dict())


def ddp():
    return train(DistributedDataParallel(network(), bucket_cap_mb=1e-4), steps=3)


def ddp_with_hook():
    model = DistributedDataParallel(network(), bucket_cap_mb=1e-4)
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return train(model)


def ddp_variants():
    options = "find_unused_parameters", "static_graph", "gradient_as_bucket_view"
    out = [train(DistributedDataParallel(network(), **{name: True})) for name in options]
    model = DistributedDataParallel(network())
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.5)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    out.append(train(model, steps=3))
    model = DistributedDataParallel(network())
    out.append(train(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)))
    model = DistributedDataParallel(network())
    with Join([model]):
        train(model, steps=1 + dist.get_rank())
    return out, model.state_dict()


def compiled():
    def asynchronous(tensor):
        dist.all_reduce(total := tensor * 2, async_op=True).wait()
        return total + 1

    model = torch.compile(DistributedDataParallel(network()), backend="eager")
    return train(model), torch.compile(asynchronous, backend="eager")(numbers(2))


def functional_collectives():
    size, group, ops = dist.get_world_size(), dist.group.WORLD, torch.ops._c10d_functional
    results = [
        functional.all_reduce(numbers(3), "sum", group),
        functional.broadcast(numbers(3), 1, group),
        ops.all_gather_into_tensor(numbers(3), size, group.group_name),
        ops.reduce_scatter_tensor(numbers(size), "sum", size, group.group_name),
        functional.all_to_all_single(numbers(size), None, None, group),
        *functional.all_reduce_coalesced([numbers(2), numbers(3)], "sum", group),
        torch.ops._dtensor.shard_dim_alltoall(numbers(size, size), 0, 1, group.group_name),
        # As torch.compile writes them.
        ops.all_gather_into_tensor_out(numbers(3), size, group.group_name, out=torch.empty(3 * size)),
        ops.reduce_scatter_tensor_out(numbers(size), "sum", size, group.group_name, out=torch.empty(1)),
    ]
    return [each.wait() if hasattr(each, "wait") else functional.wait_tensor(each) for each in results]


def sharded():
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    matrix = distribute_tensor(numbers(6, 6), mesh, [Shard(0)])
    product = (matrix @ matrix).redistribute(mesh, [Shard(1)]).redistribute(mesh, [Replicate()]).to_local()
    model = network()
    fully_shard(model[0], mesh=mesh)
    fully_shard(model, mesh=mesh)
    train(model)
    return product, [parameter.full_tensor().detach() for parameter in model.parameters()]


def metric():
    from torchmetrics import MeanMetric

    mean = MeanMetric()
    mean.update(numbers(3))
    return mean.compute()


def same(one, other):
    """Whether two results have the same bits."""
    if isinstance(one, dict):
        return one.keys() == other.keys() and same(list(one.values()), list(other.values()))
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other, strict=True))
    return torch.equal(one, other) if isinstance(one, torch.Tensor) else one == other

"""Slots that are built from a `state_dict` with slots.py alone. As a program: checkpoints of real DTensors."""

import mmap
import os
import sys
from pathlib import Path

import torch
from torch import nn

from coxless.savepoints import slots
from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.images import Image


def fill(descriptor, number, rank, state, *, owners=None, dtensors=None):
    """Write a slot. `owners`: the keys that lie in another rank's slot. `dtensors`: `Stored.dtensor` by key."""
    tensors, weights, names, offset = {}, {}, {}, slots.DATA
    for key, tensor in state.items():
        weights[key] = name = names.setdefault(id(tensor), f"/{key}")
        if name not in tensors:
            owner = (owners or {}).get(key, rank)
            stride = torch.empty_like(tensor, device="meta").stride()
            dtype = str(tensor.dtype).removeprefix("torch.")
            place = offset if owner == rank else None
            tensors[name] = slots.Stored(
                name, dtype, [*tensor.shape], [*stride], "cpu", owner, place, (dtensors or {}).get(key)
            )
            offset += -(-tensor.nbytes // slots.ALIGNMENT) * slots.ALIGNMENT if owner == rank else 0
    index = slots.Index("null", tensors, weights).encoded()
    os.ftruncate(descriptor, offset + len(index) + 1000)  # a slot is larger than what is in use
    memory = mmap.mmap(descriptor, 0)
    for key, name in weights.items():
        if tensors[name].offset is not None:
            slots.view(torch.frombuffer(memory, dtype=torch.uint8), tensors[name]).copy_(state[key].detach())
    slots.seal(memory, number, offset, index)
    return Image.of_file(os.dup(descriptor), number)


def _layouts():
    """Yield names and state dicts. Only "fsdp-tensor" has a width that is a multiple of 4."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import Shard, distribute_tensor
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
    from torch.distributed.tensor.placement_types import _StridedShard

    def model(width):
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(6, width), nn.Linear(width, 6), nn.BatchNorm1d(6), nn.Linear(6, 1))

    def split(module, mesh):
        return parallelize_module(module, mesh, {"0": ColwiseParallel(), "1": RowwiseParallel()})

    def sharded(module, mesh):
        fully_shard(module, mesh=mesh)
        return module

    line = init_device_mesh("cpu", (4,))
    square = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    yield "fsdp", sharded(model(7), line).state_dict()
    yield "hsdp", sharded(model(7), square).state_dict()
    yield "tensor", split(model(7), line).state_dict()
    yield "tensor-in-replicas", split(model(7), square["tp"]).state_dict()
    yield "fsdp-tensor", sharded(split(model(8), square["tp"]), square["dp"]).state_dict()
    yield "fsdp-tensor-uneven", sharded(split(model(7), square["tp"]), square["dp"]).state_dict()
    whole = torch.randn(8, 16)
    placements = {"twice": [Shard(1), Shard(1)], "grid": [Shard(1), Shard(0)]}
    placements["strided"] = [_StridedShard(1, split_factor=2), Shard(1)]
    yield "placements", {key: distribute_tensor(whole, square, each) for key, each in placements.items()}


def _described(tensor):
    def placement(each):
        kind = type(each).__name__
        return [kind, *(getattr(each, name) for name in ("dim", "split_factor") if hasattr(each, name))]

    return {
        "shape": [*tensor.shape],
        "stride": [*tensor.stride()],
        "mesh": tensor.device_mesh.mesh.tolist(),
        "placements": [placement(each) for each in tensor.placements],
    }


def _rank(rank, folder):
    """Leave `LAYOUT/` with a checkpoint and `LAYOUT.pt` with the whole tensors, and load into another sharding."""
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Shard, distribute_tensor

    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=4)
    line = init_device_mesh("cpu", (4,))
    for name, state in _layouts():
        dtensors = {key: _described(each) for key, each in state.items() if isinstance(each, DTensor)}
        whole = {key: each.full_tensor() if key in dtensors else each for key, each in state.items()}
        local = {key: each.to_local() if key in dtensors else each for key, each in state.items()}
        fill(os.open(folder / f"{name}.{rank}", os.O_RDWR | os.O_CREAT), 1, rank, local, dtensors=dtensors)
        dist.barrier()
        if rank == 0:
            torch.save(whole, folder / f"{name}.pt")
            sealed = [Image.of_file(os.open(folder / f"{name}.{each}", os.O_RDONLY), 1) for each in range(4)]
            checkpoints = Folder(folder / name, "run")
            checkpoints.take()
            for ranks in (range(2, 4), range(2)):
                part = {ranks: [sealed[each] for each in ranks]}
                checkpoints.write_parts(Saved(1, 1, 1, 4), part, progress=lambda: None, released=lambda: None)
        dist.barrier()
        other = {
            key: distribute_tensor(torch.full_like(each, 9), line, [Shard(each.ndim - 1)])
            for key, each in whole.items()
            if each.ndim
        }
        dcp.load(other, checkpoint_id=folder / name / "savepoint-000000001" / "model")
        for key, each in other.items():
            assert torch.equal(each.full_tensor(), whole[key]), (name, key)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    import torch.distributed.checkpoint  # once, before the forks
    import torch.distributed.fsdp
    import torch.distributed.tensor.parallel

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.multiprocessing.start_processes(_rank, (Path(sys.argv[1]),), nprocs=4, start_method="fork")

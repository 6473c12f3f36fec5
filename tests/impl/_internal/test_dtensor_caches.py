"""DTensor's caches. One process plays each rank in turn, on torch's fake backend."""

import gc
import weakref
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, _redistribute, distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from coxless._internal.pytorch.c10d import clear_dtensor_caches
from coxless.errors import CoxlessError

WHOLE = torch.arange(15.0).view(5, 3)
HSDP = (Replicate(), Shard(0))


@contextmanager
def rank_in(rank, *shape):
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=torch.Size(shape).numel())
    try:
        yield init_device_mesh("cpu", shape)
    finally:
        dist.destroy_process_group()
        clear_dtensor_caches()


def divided(mesh, placements=HSDP, whole=WHOLE):
    return distribute_tensor(whole, mesh, placements, src_data_rank=None)


@pytest.mark.slow
def test_a_result_lies_on_the_mesh_of_its_own_entry_and_the_old_one_is_freed():
    meshes = []
    for rank in (3, 1):
        with rank_in(rank, 2, 2) as mesh:
            assert (divided(mesh) * 2).device_mesh is mesh
            assert (divided(mesh) + divided(mesh)).sum().device_mesh is mesh
            divided(mesh).full_tensor()
            meshes.append(weakref.ref(mesh))
    del mesh
    gc.collect()
    assert [each() for each in meshes] == [None, None]


def test_a_torch_without_the_private_functions_is_named(monkeypatch):
    monkeypatch.delattr(_redistribute, "clear_redistribute_planner_cache")
    with pytest.raises(CoxlessError, match=r"has no .*clear_redistribute_planner_cache.* tested with torch 2\.16"):
        clear_dtensor_caches()

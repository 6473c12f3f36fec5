"""DTensors as trees, and DTensor's caches. One process plays each rank in turn, on torch's fake backend."""

import gc
import weakref
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import Replicate, Shard, _redistribute, distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

from coxless.errors import CoxlessError, StateMismatchError
from coxless.training.elastic.guard.caches import clear_dtensor_caches
from coxless.training.elastic.sharded.shards import from_shards, offsets, to_shards
from coxless.training.state.transfer import pack, unpack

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


def sent(tree, replica_size=2):
    return unpack(*pack(to_shards(tree, replica_size=replica_size)))


@pytest.mark.slow
def test_a_shard_fits_the_same_rank_of_a_job_with_fewer_replicas_and_no_other():
    with rank_in(3, 2, 2) as mesh:
        rows = divided(mesh, whole=WHOLE[:, :1])
        saved = sent(
            {"step": 3, "moment": divided(mesh), "rows": rows, "columns": divided(mesh, [Replicate()] * 2, WHOLE[:1])}
        )
    with rank_in(1, 1, 2) as mesh:
        state = from_shards(saved, like=divided(mesh, whole=torch.zeros(5, 3)))
        assert state["step"] == 3 and state["moment"].device_mesh is mesh
        assert state["moment"].shape == WHOLE.shape and state["moment"].to_local().equal(WHOLE[3:])
        assert state["rows"].placements == HSDP and state["columns"].placements == (Replicate(), Replicate())
    with rank_in(0, 1, 2) as mesh, pytest.raises(StateMismatchError, match=r"has part 1 of 2 .* holds part 0 of 2"):
        from_shards(saved, like=divided(mesh))
    with pytest.raises(StateMismatchError, match="holds a plain tensor"):
        from_shards(saved, like=WHOLE)


def test_a_shard_can_be_taken_after_the_script_has_destroyed_its_groups():
    with rank_in(3, 2, 2):
        part = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))["shard"]
        tensor = divided(part, [Shard(0)])
    assert sent(tensor)["cuts"] == [("Shard(dim=0)", 1, 2)]


@pytest.mark.parametrize("placements", [(Shard(0), Shard(0)), (Shard(1), Shard(0)), (Shard(0), Replicate())])
def test_the_offsets_say_where_a_shard_lies_also_if_it_is_short_or_empty(placements):
    for rank in range(8):
        with rank_in(rank, 2, 4) as mesh:
            shard = sent(divided(mesh, placements), 8)
        (row, column), own = offsets(shard), shard["local_shard"]
        assert WHOLE[row : row + own.shape[0], column : column + own.shape[1]].equal(own)


def test_a_division_that_no_other_replica_repeats_is_refused():
    with rank_in(0, 2, 2) as mesh:
        with pytest.raises(StateMismatchError, match="coxless run --sharded"):
            sent(divided(mesh), 1)
        crossed = DeviceMesh("cpu", [[0, 1], [3, 2]])
        for tensor in (divided(mesh, HSDP[::-1]), divided(init_device_mesh("cpu", (4,)), [Shard(0)]), divided(crossed)):
            with pytest.raises(StateMismatchError, match="LOCAL_WORLD_SIZE"):
                sent(tensor)
        assert sent(divided(mesh, [Replicate()] * 2), 1)["local_shard"].equal(WHOLE)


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
    with pytest.raises(CoxlessError, match=r"has no .*clear_redistribute_planner_cache.* tested with torch 2\.13"):
        clear_dtensor_caches()

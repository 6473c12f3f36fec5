"""A checkpoint resumes with any layout. The reference is torch's own sharding of the whole tensors, rank by rank."""

import copy
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import distribute_tensor
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard
from torch.testing._internal.distributed.fake_pg import FakeStore

from coxless.errors import CheckpointError, StateMismatchError
from coxless.storage.ownership import FolderTakenError
from coxless.training import whole_weights
from coxless.training.restart import checkpoint_file
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.lease import Job
from coxless.training.sharded.checkpoints import ShardCheckpoints
from coxless.training.sharded.layout import Layout
from coxless.training.sharded.state import ShardedState
from coxless.training.state.training_state import TrainingState
from tests.impl.training.restart.test_checkpoints import flipped
from tests.impl.training.restart.test_lease import leased
from tests.impl.training.sharded import task

FLAT, FSDP_2, FSDP_3, TP_2, BOTH = (0, 0), (2, 0), (3, 0), (0, 2), (3, 2)
"""The ranks of FSDP and of tensor parallelism."""


def size_of(layout):
    return 0 if layout == FLAT else (layout[0] or 1) * (layout[1] or 1)


def random_model(seed):
    model = task.build()
    torch.manual_seed(seed)
    model.odd = nn.Linear(3, 7, dtype=torch.float64)  # the ranks of tensor parallelism get 4 and 3 rows
    for each in model.parameters():
        nn.init.normal_(each)
    model.updates.fill_(seed)
    return model


@contextmanager
def as_rank(layout, rank):
    """Yields a function that shards a model as this rank would. Collectives do nothing."""
    if layout == FLAT:
        yield lambda model: model
        return
    _clear_sharding_prop_cache()
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=size_of(layout))
    mesh = init_device_mesh("cpu", (layout[0] or 1, layout[1] or 1), mesh_dim_names=("dp", "tp"))

    def shard(model):
        plan = {"blocks.*.up": ColwiseParallel(), "blocks.*.down": RowwiseParallel(), "odd": ColwiseParallel()}
        if layout[1]:
            parallelize_module(model, mesh["tp"], plan, src_data_rank=None)
        return fully_shard(model, mesh=mesh["dp"]) if layout[0] else model

    try:
        yield shard
    finally:
        dist.destroy_process_group()
        _clear_sharding_prop_cache()  # it has this rank's mesh, which equals that of the next


def state_of(layout, rank, shard, seed, *, is_trained=True):
    """The weights, each moment and the average have the numbers of a model of their own."""
    model, average, *moments = (shard(random_model(seed + each)) for each in range(4))
    optimizer = torch.optim.AdamW([{"params": [*model.parameters()][:3]}, {"params": [*model.parameters()][3:]}])
    for each, *held in zip(*(each.parameters() for each in (model, *moments)), strict=True) if is_trained else ():
        optimizer.state[each] = {"step": torch.tensor(7.0), "exp_avg": held[0].data, "exp_avg_sq": held[1].data}
    parts = model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 2 + is_trained)
    state = TrainingState(*parts) if layout == FLAT else ShardedState(Layout(model), rank, size_of(layout), *parts)
    state.register("average", average)
    state.position = 7 * is_trained
    return state


def folder_of(path, layout, rank, **options):
    return Checkpoints(path, **options) if layout == FLAT else ShardCheckpoints(path, rank, size_of(layout), **options)


def save(path, layout, change=lambda saved, rank: None, position=7):
    for rank in range(size_of(layout) or 1):
        with as_rank(layout, rank) as shard:
            state = state_of(layout, rank, shard, 1)
            change(saved := copy.deepcopy(state.state_dict()) | {"position": position}, rank)
            folder_of(path, layout, rank).write(saved, state.structure().fixed)


def resume(path, layout, rank=0):
    """Returns the state that a rank has after its resume, and the one that it should have."""
    with as_rank(layout, rank) as shard:
        state, folder = state_of(layout, rank, shard, 10, is_trained=False), folder_of(path, layout, rank)
        folder.held = None if layout == FLAT else state.held()
        state.load_state_dict(folder.furthest(state.structure().fixed))
        return state.state_dict(), state_of(layout, rank, shard, 1).state_dict()


def assert_resumes(path, layout):
    for rank in range(size_of(layout) or 1):
        got, expected = resume(path, layout, rank)
        for part in ("model", "registered", "position"):
            torch.testing.assert_close(got[part], expected[part], rtol=0, atol=0)
        torch.testing.assert_close(got["optimizer"]["state"], expected["optimizer"]["state"], rtol=0, atol=0)
        assert got["scheduler"] == expected["scheduler"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"), [(FSDP_2, FSDP_3), (FSDP_2, TP_2), (TP_2, FLAT), (FLAT, BOTH), (BOTH, FSDP_2)], ids=str
)
def test_each_rank_gets_the_shards_that_torch_would_cut_from_the_whole_state(tmp_path, monkeypatch, first, second):
    monkeypatch.setattr(checkpoint_file, "_PIECE", 40)  # less than a row of most tensors
    save(tmp_path, first)
    assert_resumes(tmp_path, second)
    torch.testing.assert_close(whole_weights(tmp_path), random_model(1).state_dict(), rtol=0, atol=0)


def as_released(saved, _):
    del saved["shard"]["registered"]
    saved["shard"]["cuts"] = {name: each[:2] for name, each in saved["shard"]["cuts"].items()}


@pytest.mark.slow
def test_the_average_of_the_last_release_is_cut_like_the_weights(tmp_path):
    save(tmp_path, FSDP_2, as_released)
    assert_resumes(tmp_path, FSDP_3)
    save(tmp_path / "uneven", BOTH, as_released)  # torch's offsets are wrong here
    assert_resumes(tmp_path / "uneven", BOTH)
    with pytest.raises(CheckpointError, match="its shards do not make up"):
        whole_weights(tmp_path / "uneven")


@pytest.mark.slow
def test_a_rank_reads_only_the_pieces_that_it_needs(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_file, "_PIECE", 48)
    save(tmp_path, FLAT)
    file, last = tmp_path / "position-000000007.pt", random_model(1).embed.weight[-1].detach().numpy().tobytes()
    file.write_bytes(flipped(file.read_bytes(), file.read_bytes().index(last)))
    assert resume(tmp_path, FSDP_2, 0)[0]["position"] == 7
    with pytest.raises(CheckpointError, match="does not match its checksum"):
        resume(tmp_path, FSDP_2, 1)


@pytest.mark.slow
def test_a_checkpoint_of_another_layout_that_lacks_a_shard_is_passed_over_and_never_taken_for_none(tmp_path, caplog):
    for position in (3, 7):
        save(tmp_path, FSDP_2, position=position)
    (tmp_path / "shard-0-of-2" / "position-000000007.pt").unlink()
    assert resume(tmp_path, FLAT)[0]["position"] == 3 and "shard-0-of-2/position-000000007.pt is missing" in caplog.text
    (tmp_path / "shard-0-of-2" / "position-000000003.pt").unlink()
    with pytest.raises(CheckpointError, match="To begin the training again"):
        resume(tmp_path, FSDP_3)


def of_adafactor(saved, _):
    saved["optimizer"]["state"][1]["row_var"] = torch.ones(task.WORDS, 1)


def moved(saved, rank):
    saved["shard"]["cuts"]["odd.weight"][2][0] -= rank


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "change", "error", "told"),
    [
        (FLAT, of_adafactor, StateMismatchError, "the optimizer's 'row_var' cannot be sharded like 'embed.weight'"),
        (
            TP_2,
            lambda saved, rank: saved["model"]["gain"].add_(rank),
            StateMismatchError,
            r"\['gain'\] differs between",
        ),
        (FSDP_2, moved, CheckpointError, r"its shards do not make up model\['odd.weight'\]"),
    ],
    ids=["other moments", "shards without a DTensor", "shards that overlap"],
)
def test_what_cannot_be_cut_anew_is_refused(tmp_path, first, change, error, told):
    save(tmp_path, first, change)
    with pytest.raises(error, match=told):
        resume(tmp_path, FSDP_3)


def test_a_shard_that_is_not_one_box_is_neither_cut_nor_merged(tmp_path):
    def with_packed_rows(model):
        mesh, placement = init_device_mesh("cpu", (2,)), _StridedShard(0, split_factor=2)
        model.blocks[0].up.weight = nn.Parameter(
            distribute_tensor(model.blocks[0].up.weight, mesh, [placement], src_data_rank=None)
        )
        return model

    save(tmp_path / "flat", FLAT)
    for rank in range(2):
        with as_rank(TP_2, rank):
            state, folder = state_of(TP_2, rank, with_packed_rows, 1), ShardCheckpoints(tmp_path / "flat", rank, 2)
            folder.held = state.held()
            with pytest.raises(StateMismatchError, match=r"up\.weight'\] has strided shards"):
                folder.furthest(state.structure().fixed)
            (own := ShardCheckpoints(tmp_path, rank, 2)).write(state.state_dict(), {})
            own.held = state.held()
            state.load_state_dict(own.furthest({}))
    with pytest.raises(StateMismatchError, match="has strided shards"):
        whole_weights(tmp_path)


def test_another_model_is_refused_without_a_word_of_the_shards(tmp_path):
    Checkpoints(tmp_path).write({"position": 1}, {"parameter 'a'": "float32 (4,)", "parameter 'b'": "float32 (2,)"})
    own = {"parameter 'a'": "float32 (4,), with a shard (2,) at [0]", "parameter 'b'": "float32 (3,)"}
    with pytest.raises(
        StateMismatchError, match=r"another model: parameter 'b' is float32 \(3,\) here and [^;]*\. Give"
    ):
        ShardCheckpoints(tmp_path, 0, 2).furthest(own)


def test_the_checkpoints_of_an_earlier_layout_go_once_enough_later_ones_are_there(tmp_path):
    for index in range(2):
        ShardCheckpoints(tmp_path, index, 2).write({"position": 1}, {})
    left = []
    for position in (2, 3):
        Checkpoints(tmp_path, keep=2).write({"position": position}, {})
        left.append(len([*tmp_path.glob("shard-*/*.pt")]))
    assert left == [2, 0]


@pytest.mark.parametrize(("first", "second"), [(FLAT, FSDP_2), (FSDP_2, FLAT), (FSDP_2, FSDP_3)], ids=str)
def test_a_job_with_another_layout_is_kept_out_by_a_lease_and_fenced_after_it(tmp_path, first, second):
    def opened(layout, name):
        (folder := folder_of(tmp_path, layout, 0)).join(Job(name, name), begins=True)
        folder.open()
        return folder

    (earlier := opened(first, "earlier")).lease.close()
    leased(earlier.path)
    with pytest.raises(FolderTakenError, match="is using"):
        opened(second, "refused")
    (earlier.path / ".lease-other").unlink()
    opened(second, "later")
    with pytest.raises(FolderTakenError, match=r"'later'.* has taken over"):
        earlier.write({"position": 1}, {})

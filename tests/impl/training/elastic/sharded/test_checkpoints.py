"""The folder of sharded checkpoints. The ranks are objects here: none of this needs a process group."""

import json
import shutil

import pytest
import torch
import torch.distributed.checkpoint as dcp

from coxless.errors import CheckpointError, StateMismatchError
from coxless.training.elastic.sharded.checkpoints import ShardedCheckpoints
from coxless.training.elastic.sharded.label import Label, Labelled
from coxless.training.elastic.sharded.storage import ShardSaver
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.state.transfer import digest_of

WHOLE = {"uneven": torch.arange(10.0).view(5, 2), "one row": torch.ones(1, 3, dtype=torch.bfloat16)}


class Empty:
    state_dict = dict


def state_of(shard, position, stamp=1, factor=1.0):
    def part(whole):
        own = [*(whole * factor).chunk(2), whole[:0]][shard]
        cuts = [("Shard(dim=0)", shard, 2)]
        return {"local_shard": own, "shape": [*whole.shape], "stride": [*whole.stride()], "cuts": cuts}

    model = {name: part(each) for name, each in WHOLE.items()}
    optimizer = {0: {"step": torch.tensor(3.0), "exp_avg": model["uneven"]}, "0": {"step": torch.tensor(4.0)}}
    shared = Labelled(Empty(), Label(shard, 2, stamp)).state_dict()
    return {"position": position, "model": model, "optimizer": optimizer, "shared": shared}


@pytest.fixture
def ranks(tmp_path):
    return [ShardedCheckpoints(tmp_path, shard, 2, keep=2) for shard in range(2)]


def save(ranks, *positions, **options):
    for position in positions:
        for shard, rank in enumerate(ranks):
            rank.write(state_of(shard, position, **options), {})


def found(ranks):
    return [(rank.furthest({}) or {}).get("position") for rank in ranks]


def test_each_rank_reads_what_it_has_written(ranks):
    save(ranks, 5)
    assert [digest_of(rank.furthest({})) for rank in ranks] == [digest_of(state_of(shard, 5)) for shard in range(2)]


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_torch_reads_the_whole_tensors(ranks, tmp_path):
    save(ranks, 5)
    model = {name: torch.zeros_like(each) for name, each in WHOLE.items()}
    dcp.load({"model": model}, checkpoint_id=next(tmp_path.glob("position-*")))
    torch.testing.assert_close(model, WHOLE, rtol=0, atol=0)


def test_a_checkpoint_counts_only_with_all_shards_of_one_commit(ranks):
    save(ranks, 5)
    ranks[0].write(state_of(0, 10, stamp=1), {})
    assert found(ranks) == [5, 5]
    ranks[1].write(state_of(1, 10, stamp=2), {})
    assert found(ranks) == [5, 5]
    ranks[1].write(state_of(1, 10, stamp=1), {})
    assert found(ranks) == [10, 10]


def flip_a_number(path):
    nine, other = (torch.tensor([each]).numpy().tobytes() for each in (9.0, 9.5))
    assert nine in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(nine, other))


@pytest.mark.parametrize(
    ("file", "damage"),
    [
        ("__1_0.distcp", flip_a_number),
        ("__1_0.distcp", lambda path: path.write_bytes(path.read_bytes()[:-900])),
        ("__1_0.distcp", lambda path: path.unlink()),
        ("shard-1-of-2.json", lambda path: path.write_text(path.read_text().replace(", 10]", ", 11]"))),
        ("shard-1-of-2.json", lambda path: path.write_text("[")),
    ],
)
def test_a_damaged_shard_is_passed_over_and_the_other_ranks_can_follow(ranks, tmp_path, caplog, file, damage):
    save(ranks, 5, 10)
    damage(max(tmp_path.glob("position-*")) / file)
    assert found(ranks) == [10, 5] and "shard 1 of the checkpoint" in caplog.text
    ranks[0].below = 10
    assert found(ranks) == [5, 5]
    shutil.rmtree(min(tmp_path.glob("position-*")))
    with pytest.raises(CheckpointError, match="shard 1 cannot be read in any checkpoint"):
        ranks[1].furthest({})


def test_a_shard_in_the_place_of_another_is_damage(ranks, tmp_path):
    save(ranks, 5)
    (path,) = tmp_path.glob("position-*")
    shutil.copy(path / "__0_0.distcp", path / "__1_0.distcp")
    with pytest.raises(CheckpointError):
        ranks[1].furthest({})


def test_the_newest_stay_and_so_does_the_last_finite_one(ranks, tmp_path):
    ranks[0].write(state_of(0, 1), {})
    save(ranks, 2, 3, 4)
    assert [int(path.name.split("-")[1]) for path in sorted(tmp_path.iterdir())] == [3, 4]
    for position in (5, 6, 7):
        ranks[0].write(state_of(0, position), {})
        ranks[1].write(state_of(1, position, factor=torch.nan), {})
    assert ranks[0].positions() == [7, 6, 4] and found(ranks) == [4, 4]


def test_a_job_that_is_not_sharded_does_not_silently_begin_anew_beside_shards(ranks, tmp_path):
    save(ranks, 5)
    with pytest.raises(StateMismatchError, match="coxless run --sharded"):
        Checkpoints(tmp_path).furthest({})


def test_checkpoints_of_another_layout_or_version_are_refused(ranks, tmp_path):
    Checkpoints(tmp_path).write({"position": 3}, {})
    with pytest.raises(StateMismatchError, match="written without --sharded"):
        ranks[0].furthest({})
    save(ranks, 5)
    with pytest.raises(StateMismatchError, match="have 2 shards, and a replica has 4 ranks"):
        ShardedCheckpoints(tmp_path, 0, 4, keep=1).furthest({})
    (notes,) = tmp_path.glob("*/shard-0-of-2.json")
    notes.write_text(json.dumps({"format": 99}))
    with pytest.raises(CheckpointError, match="a later version"):
        ranks[0].furthest({})


def test_a_rank_with_a_slow_disk_saves_the_same_positions_as_the_others(ranks, monkeypatch):
    from threading import Event

    free, write = Event(), ranks[1].write
    monkeypatch.setattr(ranks[1], "write", lambda *given: (free.wait(60), write(*given)))
    savers = [ShardSaver(rank, 4, patience=60) for rank in ranks]
    for position in range(6):
        for shard, saver in enumerate(savers):
            if saver.due(position, first=True):
                saver.copy(position, lambda: state_of(shard, position), {})  # noqa: B023
            saver.write()
    free.set()
    assert all(saver.finish() for saver in savers) and ranks[0].positions() == [4, 2]

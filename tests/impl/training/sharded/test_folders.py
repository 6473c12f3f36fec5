"""A folder with one subfolder for each shard: what is deleted, resumed, exported and refused."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from coxless.cli.checkpoint_folder import hint_about
from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints.legacy import refuse_others
from coxless.training import whole_weights
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.resharding import Cut, Shard
from coxless.training.sharded.checkpoints import ShardCheckpoints
from coxless.training.sharded.saver import ShardSaver
from coxless.training.sharded.storage import ShardStorage
from tests.impl.training.sharded.threads import on_siblings

WEIGHT = torch.arange(6.0).view(3, 2)


def state_of(index, position, stamp="a"):
    shard = {"stamp": stamp, "cuts": {"weight": [[3, 2], [2 * index, 0]]}}
    model = {"weight": WEIGHT.split(2)[index] + position, "count": torch.tensor(index)}
    return {"position": position, "model": model, "shard": shard}


def write(folder, *shards):
    """Each argument has the positions of one shard, or pairs of a position and a stamp."""
    for index, positions in enumerate(shards):
        for each in positions:
            place = each if isinstance(each, tuple) else (each,)
            Checkpoints(folder / f"shard-{index}-of-2", keep=9).write(state_of(index, *place), {})


def holding(index):
    """The training state of a rank that has this shard."""
    shard = Shard(index, 2, {"weight": Cut([3, 2], [2 * index, 0], [2 * index, 0], [2 - index, 2])}, {})
    return SimpleNamespace(structure=lambda: SimpleNamespace(fixed={}), held=lambda: shard)


def resumed(folder):
    def main(siblings, lane):
        saver = ShardSaver(ShardCheckpoints(folder, siblings.index, 2), 10, siblings, patience=5)
        state = holding(siblings.index)
        found = ShardStorage(state, saver, lane, siblings).furthest(-1)
        return found and found["position"]

    return on_siblings(main)


@pytest.mark.parametrize(
    ("shards", "position"),
    [
        (([5, 10], [5, 10]), 10),
        (([5, 10, 20], [5, 15]), 5),
        (([5, (10, "a")], [5, (10, "b")]), 5),
        (([5], []), None),
    ],
    ids=["whole", "each lacks some", "of two histories", "the first is half written"],
)
def test_a_resume_and_an_export_take_the_newest_checkpoint_whose_shards_are_of_one_update(tmp_path, shards, position):
    write(tmp_path, *shards)
    assert resumed(tmp_path) == [position, position]
    if position is None:
        with pytest.raises(CheckpointError, match="no whole checkpoint"):
            whole_weights(tmp_path)
    else:
        torch.testing.assert_close(whole_weights(tmp_path), {"weight": WEIGHT + position, "count": torch.tensor(0)})


@pytest.mark.parametrize("of_one_shard", [5, 20])
def test_an_export_takes_the_newest_checkpoint_whatever_its_number_of_shards(tmp_path, of_one_shard):
    write(tmp_path, [10], [10])
    state = {"position": of_one_shard, "model": {"weight": WEIGHT + of_one_shard}, "shard": {"stamp": "b", "cuts": {}}}
    Checkpoints(tmp_path / "shard-0-of-1", keep=9).write(state, {})
    torch.testing.assert_close(whole_weights(tmp_path)["weight"], WEIGHT + max(10, of_one_shard))


def test_a_job_does_not_begin_again_beside_the_checkpoints_of_some_shards(tmp_path):
    write(tmp_path, [15, 20], [])
    assert all(isinstance(each, CheckpointError) and "shard 1 of 2 lacks" in str(each) for each in resumed(tmp_path))


def test_a_shard_keeps_the_last_whole_checkpoint_while_another_cannot_be_written(tmp_path, caplog):
    def main(siblings, _):
        checkpoints = ShardCheckpoints(tmp_path, siblings.index, 2, keep=1)
        saver = ShardSaver(checkpoints, 2, siblings, patience=5)
        for position in range(1, 8):
            assert saver.due(position, first=True)
            if position < 3 or siblings.index == 0:
                saver.copy(position, lambda: state_of(siblings.index, position), {})  # noqa: B023
                saver.write()
                saver.finish()
        return checkpoints.positions()

    with caplog.at_level("INFO"):
        assert on_siblings(main) == [[7, 3, 2], [2, 1]]
    assert [each for each in caplog.messages if "saved the" in each] == [
        f"saved the checkpoint of position {position}" for position in (1, 2)
    ]


def save(folder, positions, *, keep, infinite=(), failing=(), resumes=False, shared=True):
    """Saves on two ranks, and returns each one's files. Shard 0 has the `infinite` states, and 1 the `failing` ones."""

    def main(siblings, lane):
        index = siblings.index
        place = folder if shared else folder / str(index)
        saver = ShardSaver(ShardCheckpoints(place, index, 2, keep=keep), 2, siblings, patience=5)
        if resumes:
            state = holding(siblings.index)
            ShardStorage(state, saver, lane, siblings).furthest(-1)

        def state_at(position):
            if index == 1 and position in failing:
                raise MemoryError
            moment = torch.tensor(torch.inf if index == 0 and position in infinite else 0.0)
            return state_of(index, position, str(positions)) | {"optimizer": [moment]}

        for position in positions:
            assert saver.due(position, first=True)
            saver.copy(position, partial(state_at, position), {})
            saver.write()
            saver.finish()
        siblings.gather("the end")
        return saver.checkpoints.positions()

    return on_siblings(main)


def test_all_shards_keep_the_last_finite_checkpoint_of_one_that_has_diverged(tmp_path):
    assert save(tmp_path, range(1, 7), keep=2, infinite=range(3, 99)) == [[6, 5, 2]] * 2
    assert save(tmp_path, range(7, 10), keep=2, infinite=range(3, 99), resumes=True) == [[9, 8, 2]] * 2
    assert save(tmp_path, range(10, 13), keep=2, resumes=True) == [[12, 11]] * 2


def test_shards_on_the_disks_of_two_machines_keep_the_same_checkpoints(tmp_path):
    assert save(tmp_path, range(1, 7), keep=3, shared=False) == [[6, 5, 4]] * 2
    assert save(tmp_path, range(7, 12), keep=2, infinite=range(8, 99), resumes=True, shared=False) == [[11, 10, 7]] * 2


def test_a_checkpoint_that_lacks_a_shard_does_not_count_for_keep(tmp_path):
    assert save(tmp_path, range(1, 5), keep=3, failing=[2]) == [[4, 3, 2, 1], [4, 3, 1]]


def test_a_shard_that_keeps_its_finite_file_of_another_history_makes_no_whole_checkpoint(tmp_path):
    write(tmp_path, [1, 2], [1])
    save(tmp_path, [2, 3], keep=1, infinite=[2, 3], failing=[3], resumes=True)
    assert resumed(tmp_path) == [1, 1]


def test_after_a_last_checkpoint_whose_copy_failed_on_one_rank_the_next_loop_begins_alike_on_all(tmp_path):
    def main(siblings, _):
        saver = ShardSaver(ShardCheckpoints(tmp_path, siblings.index, 2), 10, siblings, patience=5)
        saver.due(0, first=True)
        saver.copy(5, Mock(side_effect=MemoryError if siblings.index else [state_of(0, 5)]), {})
        saver.write_last(5)
        saver.finish()
        return saver.is_whole(5), saver.due(5, first=True), siblings.gather("the step")

    assert on_siblings(main) == [(False, False, [None, None])] * 2


def test_no_shard_begins_a_checkpoint_while_another_is_busy(tmp_path):
    def main(siblings, _):
        saver = ShardSaver(ShardCheckpoints(tmp_path, siblings.index, 2), 2, siblings, patience=5)
        assert saver.due(1, first=True)
        saver.copy(1, lambda: state_of(siblings.index, 1), {})
        answers = []
        for position in (2, 3):
            if position == 2 + siblings.index:
                saver.write()
                saver.finish()
            answers.append(saver.due(position, first=True))
        return answers

    assert on_siblings(main) == [[False, True]] * 2


def test_neither_the_launcher_nor_a_job_with_savepoints_takes_the_folder_for_empty(tmp_path):
    write(tmp_path, [5], [5])
    assert hint_about(tmp_path) is None
    with pytest.raises(CheckpointError, match="holds checkpoints of DataParallel"):
        refuse_others(tmp_path)

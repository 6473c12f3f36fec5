"""The saver owes a last checkpoint only for as long as the folder has no later one."""

from functools import partial

import pytest

from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import Saver
from tests.impl.training.restart.test_checkpoints import TRAINS, state_at


def saver_after_its_last_write(folder, position):
    saver = Saver(Checkpoints(folder), every=1, patience=60.0)
    saver.copy(position, partial(state_at, position), TRAINS)
    saver.write_last(position)
    saver.finish()
    return saver


def test_a_written_last_checkpoint_stays_saved_when_the_rank_loads_a_later_one(tmp_path):
    saver = saver_after_its_last_write(tmp_path, 3)
    assert saver.unsaved_position is None
    saver.loaded(4)
    assert saver.unsaved_position is None


@pytest.mark.parametrize(("loaded", "unsaved"), [(2, 3), (4, None)])
def test_a_failed_last_checkpoint_is_kept_for_a_retry_unless_a_later_one_loads(tmp_path, monkeypatch, loaded, unsaved):
    def full_disk(*_):
        raise OSError("No space left on device")

    monkeypatch.setattr(Checkpoints, "write", full_disk)
    saver = saver_after_its_last_write(tmp_path, 3)
    saver.loaded(loaded)
    assert saver.unsaved_position == unsaved
    assert (saver.last and saver.last.position) == unsaved

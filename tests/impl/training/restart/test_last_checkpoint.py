"""A job ends with 0 only if its folder has confirmed the last checkpoint. Otherwise the state is kept elsewhere."""

import errno
import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from coxless.errors import CheckpointError, UnfinishedJobError
from coxless.launcher.run_folder import lacks_last_checkpoint
from coxless.storage.ownership import FolderTakenError, read_leases
from coxless.training import DataParallel
from coxless.training.restart import saver
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.termination import Termination
from tests.impl.training.joining import learn
from tests.impl.training.loops.returning import dies, job
from tests.impl.training.ranks import Crew, Harbour, Killed, build, leave, together
from tests.impl.training.restart.test_checkpoints import positions
from tests.impl.training.restart.test_restart import written

pytestmark = pytest.mark.usefixtures("loopback")

LAST = 3
ENDS = pytest.mark.parametrize("breaks", [False, True], ids=["at the end", "after a break"])


class Outage:
    """Writes to the folder fail for so many seconds of a virtual clock, which only the pauses of a retry advance."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.now, self.seconds, self.tries = folder, 0.0, 1e9, []
        self.error = OSError(errno.EIO, "an outage")
        monkeypatch.setattr(saver, "time", SimpleNamespace(monotonic=lambda: self.now, sleep=self.sleep))
        write = Checkpoints.write

        def failing(checkpoints, state, trains):
            if checkpoints.path == folder:
                self.tries.append(self.now)
                if self.now < self.seconds:
                    raise self.error
            write(checkpoints, state, trains)

        monkeypatch.setattr(Checkpoints, "write", failing)

    def sleep(self, seconds):
        self.now += seconds


@pytest.fixture
def outage(tmp_path, monkeypatch):
    return Outage(tmp_path / "saved", monkeypatch)


@pytest.fixture
def train(store, outage):
    def run(breaks):
        trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), checkpoint=outage.folder)
        for step in trainer.steps(LAST + breaks):
            if step.position == LAST:
                break
            learn(trainer, step, 0)
        return trainer

    return run


def assert_holds(folder, trainer):
    saved = torch.load(Path(folder, f"position-{LAST:09d}.pt"))["model"]
    torch.testing.assert_close(saved, dict(trainer.model.state_dict()), rtol=0, atol=0)


@ENDS
def test_under_a_launcher_a_failed_last_write_is_rescued_and_fails_the_job(train, tmp_path, monkeypatch, breaks):
    monkeypatch.setenv("COXLESS_RESCUE", str(tmp_path / "rescue"))
    trainer = train(breaks)
    written()
    assert lacks_last_checkpoint(tmp_path), "also if the rank is killed before its end"
    assert_holds(*(tmp_path / "rescue").iterdir(), trainer)
    leave(trainer)
    assert lacks_last_checkpoint(tmp_path)


@ENDS
def test_without_a_launcher_the_script_fails_and_names_the_rescued_state(train, outage, breaks):
    trainer = train(breaks)
    with pytest.raises(
        CheckpointError, match=f"not confirmed its last checkpoint, of position {LAST}: .*outage"
    ) as told:
        leave(trainer)
    assert_holds(re.search(r"The state is in (\S+):", str(told.value))[1], trainer)
    assert outage.tries[:5] == [0, 1, 3, 7, 15] and 28 < outage.tries[-1] <= 30
    assert read_leases(outage.folder) == {}


def test_a_rank_that_cannot_tell_its_launcher_fails_by_itself(train, tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("COXLESS_RESCUE", str(tmp_path / "rescue"))
    monkeypatch.setattr(Path, "touch", lambda _: (tmp_path / "file" / "below").mkdir())
    with pytest.raises(CheckpointError, match="has not confirmed"):
        leave(train(False))


@ENDS
@pytest.mark.parametrize("launcher", [False, True])
def test_a_short_outage_at_the_last_write_costs_nothing(train, outage, tmp_path, monkeypatch, caplog, breaks, launcher):
    if launcher:
        monkeypatch.setenv("COXLESS_RESCUE", str(tmp_path / "rescue"))
    outage.seconds = 10
    leave(trainer := train(breaks))
    assert_holds(outage.folder, trainer)
    assert outage.tries == [0, 1, 3, 7, 15] and not lacks_last_checkpoint(tmp_path)
    assert launcher or not Path(re.search(r"is saved in (\S+) instead", caplog.text)[1]).exists()


def test_a_stop_ends_the_pause_between_two_tries_at_once(train, outage, monkeypatch):
    trainer = train(False)
    monkeypatch.setattr(Termination, "asked", property(lambda _: outage.now >= 9))
    with pytest.raises(CheckpointError, match="has not confirmed"):
        leave(trainer)
    assert outage.tries == [0, 1, 3, 7, 9]


def test_a_folder_that_another_job_has_taken_is_not_tried_again(train, outage):
    outage.error = FolderTakenError("another job has taken over")
    with pytest.raises(CheckpointError, match="another job has taken over"):
        leave(train(False))
    assert outage.tries == [0]


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_rank_that_ends_the_job_in_place_of_the_writer_saves_or_tells_of_a_missing_checkpoint(
    store, tmp_path, caplog, is_changed
):
    def rank(number):
        trainer = trainers[number] = DataParallel(crew := Crew(harbour, number), *build(0), checkpoint=tmp_path)
        for step in trainer.steps(LAST + 1):
            if step.position == LAST and number == 0:
                harbour.kill(crew.member)
                raise Killed
            if step.position == LAST:
                if is_changed:
                    trainer.optimizer.load_state_dict(build(1)[1].state_dict())
                break
            learn(trainer, step, number)
        trainer.once(list)
        leave(trainer)

    harbour, trainers = Harbour(store, 2), {}
    killed, finished = together([partial(rank, 0), partial(rank, 1)])
    assert (type(killed), finished) == (Killed, None)
    warning = f"has ended at position {LAST}, and the newest checkpoint in {tmp_path} is of position 0"
    assert (warning in caplog.text, positions(tmp_path)) == (is_changed, [] if is_changed else [LAST])
    if not is_changed:
        assert_holds(tmp_path, trainers[1])


def test_a_later_checkpoint_makes_up_for_that_of_an_earlier_loop(train, outage):
    trainer, outage.seconds = train(False), 0
    for step in trainer.steps(LAST + 1):
        learn(trainer, step, 0)
    leave(trainer)
    assert positions(outage.folder) == [LAST + 1]


def until_a_break(crew, folder):
    """Rank 0 dies in place of its `break`, so it writes no checkpoint there."""
    trainer = DataParallel(crew, *build(0), checkpoint=folder)
    for step in trainer.steps(LAST + 1):
        if step.position == LAST:
            dies(crew, 0)
            break
        learn(trainer, step, 0)
    return trainer


def test_the_checkpoint_of_a_break_is_written_although_the_job_fails_for_the_lost_writer(store, tmp_path):
    def script(crew):
        trainer = until_a_break(crew, tmp_path)
        with pytest.raises(UnfinishedJobError):
            leave(trainer)
        return trainer

    (survivor,) = job(store, 2, script, returns=False)
    assert_holds(tmp_path, survivor)


def test_the_checkpoint_of_a_break_is_written_although_each_rank_dies_in_turn(store, tmp_path):
    def script(crew):
        trainer = until_a_break(crew, tmp_path)
        trainer.once(list)
        dies(crew, 1)
        trainer.once(list)
        leave(trainer)
        return trainer

    assert_holds(tmp_path, job(store, 2, script)[0])

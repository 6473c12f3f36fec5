"""`--resume-from` rolls a job on `DataParallel` back once, and keeps the later checkpoints."""

import pytest
import torch

from coxless.errors import CheckpointError, RefusalError
from coxless.storage import files
from coxless.training import DataParallel, whole_weights
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.lease import Job
from coxless.training.sharded.checkpoints import ShardCheckpoints
from tests.impl.training.joining import same
from tests.impl.training.ranks import Crew, Harbour, build
from tests.impl.training.restart.test_checkpoints import positions
from tests.impl.training.restart.test_restart import TOTAL, job

pytestmark = pytest.mark.usefixtures("loopback")


def state_at(position, history):
    return {"position": position, "model": {"history": torch.tensor(history)}}


@pytest.fixture
def launch(monkeypatch):
    """Starts a job on a folder, and writes these positions. Returns the position and the history that it resumed."""
    launches = []

    def start(folder, request="", writes=(), place=0):
        launches.append(name := f"job{len(launches) + 1}")
        monkeypatch.setenv("COXLESS_RESUME_FROM", request)
        (checkpoints := Checkpoints(folder)).join(Job(name, name, place=place), begins=True)
        try:
            checkpoints.open()
            found = checkpoints.furthest({})
            for position in writes:
                checkpoints.write(state_at(position, len(launches)), {})
        finally:
            checkpoints.lease.close()
        return found and (found["position"], int(found["model"]["history"]))

    return start


def check_rollbacks(launch, folder):
    launch(folder, writes=[10, 20, 30])
    assert launch(folder, "10", [20]) == (10, 1)
    assert launch(folder, "10", [21, 22, 23]) == (20, 2), "a requeued job goes on"
    assert launch(folder, "position-000000010.pt:again") == launch(folder) == (10, 1)
    assert launch(folder, "30", [31]) == (30, 1), "one that was set aside"
    assert launch(folder) == (31, 6)
    histories = [whole_weights(folder, each)["history"] for each in (None, 10, "set-aside-1-position-000000020", 23)]
    assert histories == [6, 1, 1, 3]


def test_a_request_is_applied_once_and_no_checkpoint_is_lost(launch, tmp_path, caplog):
    check_rollbacks(launch, tmp_path)
    assert "--resume-from 10 was applied by an earlier launch" in caplog.text and "add a new label: 10:2" in caplog.text


@pytest.mark.long
def test_so_it_is_in_a_bucket(launch, s3):
    check_rollbacks(launch, s3.url)


def test_a_rank_that_reads_before_the_first_has_rolled_back_gets_the_same_checkpoint(launch, tmp_path):
    launch(tmp_path, writes=[10, 20])
    assert launch(tmp_path, "10", place=1) == (10, 1) and positions(tmp_path) == [10, 20]


def test_a_rollback_that_is_cut_short_is_finished_by_the_next_launch(launch, tmp_path, monkeypatch):
    launch(tmp_path, writes=[10, 20, 30])
    with monkeypatch.context() as patch:
        patch.setattr(files, "move", lambda *paths, move=files.move: (move(*paths), 1 / 0))
        with pytest.raises(ZeroDivisionError):
            launch(tmp_path, "10")
    assert launch(tmp_path, "10") == (10, 1) and positions(tmp_path) == [10]
    assert len([*tmp_path.glob("set-aside-1-*")]) == 2


@pytest.mark.parametrize(
    ("request_", "told"), [("15", "only of the steps 10, 20"), ("10", "that checkpoint is damaged")]
)
def test_a_request_that_cannot_be_applied_changes_nothing(launch, tmp_path, request_, told):
    launch(tmp_path, writes=[10, 20])
    (tmp_path / "position-000000010.pt").write_bytes(b"")
    with pytest.raises(RefusalError, match=f"--resume-from {request_} cannot be resumed from .*{told}"):
        launch(tmp_path, request_)
    assert launch(tmp_path) == (20, 1)


def test_a_job_does_not_begin_anew_beside_checkpoints_that_are_set_aside(launch, tmp_path):
    launch(tmp_path, writes=[10, 20])
    launch(tmp_path, "10")
    (tmp_path / "position-000000010.pt").unlink()
    with pytest.raises(CheckpointError, match="a rollback has set them aside"):
        launch(tmp_path)


def test_the_first_shard_sets_all_layouts_aside_and_no_other_writes_before(launch, tmp_path, monkeypatch):
    launch(tmp_path, writes=[10, 20])
    ShardCheckpoints(tmp_path, 1, 2).write(state_at(30, 0), {})
    monkeypatch.setenv("COXLESS_RESUME_FROM", "10")
    for shard in (shards := [ShardCheckpoints(tmp_path, index, 2) for index in range(2)]):
        shard.join(Job("sharded", "sharded"), begins=True)
    with pytest.raises(OSError, match="has not yet set the later checkpoints aside"):
        shards[1].write(state_at(11, 2), {})
    shards[0].open()
    shards[1].write(state_at(11, 2), {})
    assert (positions(tmp_path), positions(tmp_path / "shard-1-of-2")) == ([10], [11])


@pytest.mark.slow
def test_a_job_that_is_rolled_back_repeats_the_later_updates_and_ends_alike(store, tmp_path, monkeypatch):
    first = job(store, [tmp_path] * 2, keep=9)
    monkeypatch.setenv("COXLESS_RESUME_FROM", "4")
    again = job(store, [tmp_path] * 2, keep=9)
    assert [run.positions for run in again] == [[*range(4, TOTAL)]] * 2 and same(*first, *again)
    assert [run.positions for run in job(store, [tmp_path] * 2)] == [[], []]


def test_a_request_without_a_folder_is_refused(store, monkeypatch):
    monkeypatch.setenv("COXLESS_RESUME_FROM", "4")
    with pytest.raises(ValueError, match="--resume-from 4 needs the folder of that checkpoint"):
        DataParallel(Crew(Harbour(store, 1), 0), *build(0))

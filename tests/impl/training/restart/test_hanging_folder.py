"""A checkpoint folder whose mount hangs costs its checkpoints, and not the training. A FIFO stands in for the mount."""

import errno
import io
import os
import shutil
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from coxless.errors import CheckpointError
from coxless.launcher.run_folder import lacks_last_checkpoint
from coxless.training import DataParallel
from coxless.training.driver import storage
from coxless.training.driver.storage import Storage
from coxless.training.driver.unsaved import UnsavedMarks
from coxless.training.restart import mount
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.folder_check import check_folder
from coxless.training.restart.saver import Saver
from tests.impl.training.joining import learn
from tests.impl.training.ranks import Crew, Harbour, Killed, build
from tests.impl.training.restart.test_checkpoints import TRAINS, positions, state_at
from tests.impl.training.restart.test_restart import TOTAL, die, job, written
from tests.impl.training.restart.test_whole_job import ENDLESS, await_checkpoint, start
from tests.project.tiers.polling import until

pytestmark = pytest.mark.usefixtures("loopback")

Hang = Callable[[Path], None]


@pytest.fixture
def hang(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hang]:
    """Puts a FIFO in place of a file. Whoever opens it is blocked until the end of the test, also if it is deleted."""
    monkeypatch.setattr(mount, "QUICK", 0.2)
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)

    def put(path: Path) -> None:
        path.parent.mkdir(exist_ok=True)
        os.link(fifo, tmp_path / "link")
        (tmp_path / "link").replace(path)

    before = errands()
    yield put
    written()
    while errands() - before:
        with suppress(OSError):
            os.close(os.open(fifo, os.O_WRONLY | os.O_NONBLOCK))
        time.sleep(0.01)


def errands() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == mount.THREAD}


@pytest.mark.slow
def test_the_training_survives_a_death_while_the_folder_hangs_and_its_state_is_kept_elsewhere(
    store: Any, tmp_path: Path, hang: Hang, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "saved"
    monkeypatch.setenv("COXLESS_RESCUE", str(tmp_path / "rescue"))

    def at(name: str, trainer: DataParallel, rank: int) -> None:
        trainer._driver.storage.saver.grace = 0.2 if trainer.position >= 3 else 60.0
        if (name, trainer.position, rank) == ("applied", 3, 0):
            hang(folder / ".runs")
        die(5, 0)(name, trainer, rank)

    killed, trained = job(store, [folder] * 2, at)
    assert (type(killed), trained.trainer.position) == (Killed, TOTAL)
    assert f"the checkpoint folder {folder} hangs: reading .runs got no answer" in caplog.text
    assert f"{folder} hangs" in trained.trainer.crew.published("training_storage_of_rank_1")
    assert f"the LAST checkpoint, of position {TOTAL}, is NOT saved in {folder}" in caplog.text
    (kept,) = (tmp_path / "rescue").rglob(f".unsaved-{TOTAL}")
    assert positions(kept.parent) == [TOTAL]
    storage = trained.trainer._driver.storage
    storage.saver.mount = mount.Mount(folder)
    storage.recheck_unsaved()
    assert kept.exists()
    shutil.copy(next(kept.parent.glob("*.pt")), folder)  # as if another machine had saved it
    storage.recheck_unsaved()
    assert not kept.exists()


def test_a_last_checkpoint_that_is_complete_after_its_rank_gave_up_does_not_fail_the_job(store, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_RESCUE", str(tmp_path / "rescue"))
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), checkpoint=tmp_path / "saved")
    storage, answers = trainer._driver.storage, threading.Event()
    write, storage.saver._patience = storage.saver.checkpoints.write, 0.0
    monkeypatch.setattr(storage.saver.checkpoints, "write", lambda *given: answers.wait(60) and write(*given))
    storage.save(trainer.state_dict)
    (mark,) = (tmp_path / "rescue").rglob(".unsaved-*")
    storage.saver.on_written(-1)  # an older checkpoint
    assert mark.exists()
    answers.set()
    written()
    assert (positions(tmp_path / "saved"), mark.exists()) == ([0], False)


@pytest.mark.slow
def test_saving_resumes_although_the_calls_that_hung_never_return_and_threads_do_not_pile_up(
    store: Any, tmp_path: Path, hang: Hang, caplog: pytest.LogCaptureFixture
) -> None:
    folder, crew, before = tmp_path / "saved", Crew(Harbour(store, 1), 0), errands()
    trainer = DataParallel(crew, *build(0), checkpoint=folder, every=2)
    hang(folder / ".runs")
    for step in trainer.steps(ENDLESS):
        learn(trainer, step, 0)
        if step.position == 50:
            assert "hangs" in (crew.published("training_storage_of_rank_0") or "")
            assert not positions(folder)
            assert len(errands() - before) < 10
            (folder / ".runs").unlink()
        if positions(folder) and not crew.published("training_storage_of_rank_0"):
            break
    assert f"the checkpoint folder {folder} answers again" in caplog.text
    assert (folder / ".runs").read_text() == crew.run_id


@pytest.mark.long
def test_a_job_without_a_holder_does_not_begin_from_nothing_while_a_checkpoint_hangs(
    store: Any, tmp_path: Path, hang: Hang
) -> None:
    hang(tmp_path / "saved" / "position-000000004.pt")
    (error,) = job(store, [tmp_path / "saved"], start_over=True)
    assert isinstance(error, CheckpointError)
    assert "hangs: opening position-000000004.pt got no answer" in str(error)
    assert "Check the mount" in str(error)


@pytest.mark.long
def test_a_mount_that_hangs_does_not_block_the_constructor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = threading.Event()
    monkeypatch.setattr(Path, "is_file", lambda _: answers.wait(120))
    try:
        assert Checkpoints(tmp_path).path == tmp_path
    finally:
        answers.set()


def test_each_piece_of_a_large_file_counts_as_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[str] = []
    monkeypatch.setattr(mount, "_PIECE", 1000)
    monkeypatch.setattr(mount, "doing", lambda what, limit: told.append(what))
    file, tensor = io.BytesIO(), torch.rand(25_000)
    torch.save(tensor, mount.InPieces(file, "f"))
    file.seek(0)
    assert torch.equal(torch.load(mount.InPieces(file, "f")), tensor)
    assert min(told.count("writing f"), told.count("reading f")) >= 100


@pytest.mark.long
def test_a_last_checkpoint_that_takes_longer_than_every_limit_is_waited_for_while_it_progresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saver, write = Saver(Checkpoints(tmp_path), every=1, patience=2.0), Checkpoints.write

    def slowly(self: Checkpoints, state: Any, trains: Any) -> None:
        for _ in range(100):
            mount.doing("writing", 2.0)
            time.sleep(0.05)
        write(self, state, trains)

    monkeypatch.setattr(Checkpoints, "write", slowly)
    saver.copy(1, partial(state_at, 1), TRAINS)
    saver.write_last(1)
    assert saver.finish()
    assert positions(tmp_path) == [1]


def test_a_file_system_without_rename_is_refused_at_the_start(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(os, "replace", refuse)
    (error,) = job(store, [tmp_path])
    assert isinstance(error, CheckpointError)
    assert f"no checkpoint can be saved in {tmp_path}: files cannot be renamed there" in str(error)
    assert "Give the bucket's URL instead" in str(error)
    assert "Mountpoint for S3" in (check_folder(tmp_path, 60) or "")
    assert not os.listdir(tmp_path)


def test_the_check_of_a_folder_says_what_is_wrong(tmp_path: Path, hang: Hang) -> None:
    folder = tmp_path / "saved"
    assert (check_folder(folder, 60), os.listdir(folder)) == (None, [])
    (tmp_path / "file").touch()
    assert "cannot be written to: Not a directory" in (check_folder(tmp_path / "file" / "below", 60) or "")
    hang(folder / ".runs")
    assert f"{folder} hangs" in (check_folder(folder, 0.1) or "")


@pytest.mark.parametrize("stale", [False, True])
def test_two_ranks_may_save_one_position_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stale: bool) -> None:
    """The quicker one deletes the partial file of the other. Over NFS, that one's next write then fails."""
    save = torch.save

    def meanwhile(*arguments: Any, **options: Any) -> None:
        save(*arguments, **options)
        monkeypatch.undo()
        Checkpoints(tmp_path).write(state_at(1), TRAINS)
        if stale:
            raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr("torch.save", meanwhile)
    Checkpoints(tmp_path).write(state_at(1), TRAINS)
    assert os.listdir(tmp_path) == ["position-000000001.pt"]
    assert (Checkpoints(tmp_path).furthest(TRAINS) or {})["position"] == 1


SICK = """
        if step.position == 60 and step.index == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.mkfifo("fifo")
            os.replace("fifo", "checkpoints/.runs")
            os.kill(os.getpid(), 9)
        if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0" and step.position % 10 == 0:
            open(f"back-{step.position}", "w").close()
        rows ="""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_with_default_settings_a_restarted_rank_joins_while_the_folder_hangs(tmp_path: Path) -> None:
    running = start(tmp_path, ENDLESS, **{"\n        rows =": SICK})
    try:
        until(lambda: len(list(tmp_path.glob("back-*"))) > 2 or running.poll() is not None)
        assert running.poll() is None, running.communicate()[0]
        reached = max(positions(tmp_path / "checkpoints"), default=0)
        assert reached <= 50
        (tmp_path / "checkpoints" / ".runs").unlink()
        await_checkpoint(tmp_path, running, reached + 1)
    finally:
        running.terminate()
        told, _ = running.communicate(timeout=120)
    assert running.returncode == 143, told
    assert "checkpoints hangs: reading .runs got no answer" in told


def test_a_rank_that_has_followed_another_run_uses_that_runs_name_and_rescue_folder(tmp_path, monkeypatch):
    class Named:
        store = torch.distributed.HashStore()

        def __init__(self, run_id):
            self.run_id = run_id

    def begun(crew):
        monkeypatch.setattr(storage, "_named", Counter())  # as in a new process
        return Storage(None, None, crew)

    monkeypatch.setenv(storage.RESCUE, str(tmp_path))
    survivor, crew = begun(Named("survivors")), Named("given up")
    newcomer, crew.run_id = begun(crew), "survivors"
    newcomer.join(begins=False)
    assert (newcomer.set_up.run, newcomer._rescue.path) == ("survivors", survivor._rescue.path)


def test_a_saver_that_a_hanging_write_keeps_alive_does_not_keep_the_crew_and_its_connection(tmp_path):
    class Beating:
        iteration, beats, run_id = None, 0, "test"

        def send_heartbeat(self):
            self.beats += 1

    crew, saver = Beating(), Saver(Checkpoints(tmp_path), 2, patience=1.0)
    Storage(None, saver, crew)
    saver.waiting()
    assert crew.beats == 1
    gone = weakref.ref(crew)
    del crew
    saver.waiting()
    saver.report("the folder hangs")
    assert gone() is None


def test_a_mark_that_is_added_while_an_older_one_is_withdrawn_stays(tmp_path, monkeypatch):
    marks, unlink = UnsavedMarks(tmp_path / "rescue" / "crew"), Path.unlink
    marks.add(4)
    monkeypatch.setattr(Path, "unlink", lambda path, **options: (marks.add(8), unlink(path, **options)))
    marks.withdraw(4)
    assert marks.positions() == [8] and lacks_last_checkpoint(tmp_path)

"""Checkpoints are whole or not there, whenever a process dies. Damage is told, and never trained on."""

import errno
import io
import os
import resource
import signal
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch

from coxless.errors import CheckpointError, StateMismatchError
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.lease import Job
from coxless.training.restart.places import OutageError

TRAINS = {"parameter 'a'": "float32 (3,)", "parameter 'b'": "float32 (3,)"}


def state_at(position: int, size: int = 3) -> dict[str, Any]:
    return {"position": position, "model": {"a": torch.full((size,), float(position))}}


def positions(folder: Path) -> list[int]:
    return sorted(int(path.stem.partition("-")[2]) for path in folder.glob("position-*.pt"))


def joined(folder: Path | str, run: str, name: str = "", *place: Any, begins: bool = True) -> Checkpoints:
    """The folder as a rank of a job has it."""
    checkpoints = Checkpoints(folder, keep=2)
    checkpoints.join(Job(run, name or run, *place), begins=begins)
    checkpoints.open()
    return checkpoints


def in_child(body: Callable[[], object]) -> int:
    """Runs something in a process of its own; returns its exit code, negative for a signal."""
    child = os.fork()
    if child == 0:
        try:
            body()
        except BaseException:  # noqa: BLE001  (told by the exit code)
            os._exit(1)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def die_at_operation(folder: Path, moment: int) -> None:
    """Kills this process before its k-th operation on the names in a folder."""
    left = [moment]

    def operation(event: str, arguments: tuple[Any, ...]) -> None:
        if arguments and str(folder) in str(arguments[0]):
            left[0] -= 1
            if left[0] == 0:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(operation)


def die_at_byte(_: Path, moment: int) -> None:
    """Kills this process when it writes so far into any file."""
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    resource.setrlimit(resource.RLIMIT_FSIZE, (moment * 83, moment * 83))


@pytest.mark.slow
@pytest.mark.parametrize(("die", "deaths"), [(die_at_operation, 25), (die_at_byte, 15)])
def test_a_process_that_dies_at_any_moment_of_saving_leaves_the_last_checkpoint_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, die: Callable[[Path, int], None], deaths: int
) -> None:
    monkeypatch.setattr("coxless.storage.folder._ABANDONED", -1.0)  # nobody else writes here
    reached, write = os.pipe()

    def work(folder: Path, moment: int) -> None:
        die(folder, moment)
        for position in (1, 2, 2):  # the last one as after a restart
            Checkpoints(folder, keep=1).write(state_at(position), TRAINS)
            os.write(write, bytes([position]))

    for moment in count(1):
        folder = tmp_path / str(moment)
        os.write(write, b"\0")
        ended = in_child(partial(work, folder, moment))
        saved = os.read(reached, 9)[-1]
        found = Checkpoints(folder).furthest(TRAINS)
        assert (0 if found is None else found["position"]) >= saved
        if found is not None:
            assert torch.equal(found["model"]["a"], torch.full((3,), float(found["position"])))
        if ended == 0:
            break
        assert ended in (-signal.SIGKILL, -signal.SIGXFSZ)
        # Whoever goes on from here is not disturbed by what is left, and does not keep it.
        Checkpoints(folder, keep=1).write(state_at(4), TRAINS)
        assert {path.name for path in folder.iterdir()} == {"position-000000004.pt"}
    assert moment > deaths
    assert positions(folder) == [2]


@pytest.mark.slow
def test_a_full_disk_is_told_and_the_checkpoint_before_stays(tmp_path: Path) -> None:
    def work() -> None:
        checkpoints = Checkpoints(tmp_path)
        checkpoints.write(state_at(1), TRAINS)
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (500, 500))
        with pytest.raises(OSError, match=r"File too large|write"):
            checkpoints.write(state_at(2), TRAINS)

    assert in_child(work) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["position-000000001.pt"]


def flipped(data: bytes, place: int) -> bytes:
    return data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :]


@pytest.mark.slow
def test_no_damage_of_a_single_bit_gets_into_the_training(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    checkpoints = Checkpoints(tmp_path)
    checkpoints.write(state_at(1), TRAINS)
    checkpoints.write(state_at(2), TRAINS)
    file = tmp_path / "position-000000002.pt"
    whole = file.read_bytes()
    passed_over = 0
    for place in range(0, len(whole), 23):
        file.write_bytes(flipped(whole, place))
        found = checkpoints.furthest(TRAINS)
        assert found is not None
        assert torch.equal(found["model"]["a"], torch.full((3,), float(found["position"])))
        passed_over += found["position"] == 1
    assert passed_over > 20, "the others hit what nobody reads"
    assert "position-000000002.pt is damaged and passed over" in caplog.text


@pytest.mark.parametrize("length", [0, 100, -100])
def test_a_checkpoint_that_was_cut_off_is_told_and_passed_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, length: int
) -> None:
    checkpoints = Checkpoints(tmp_path)
    checkpoints.write(state_at(1), TRAINS)
    checkpoints.write(state_at(2), TRAINS)
    file = tmp_path / "position-000000002.pt"
    file.write_bytes(file.read_bytes()[:length])
    found = checkpoints.furthest(TRAINS)
    assert found is not None
    assert found["position"] == 1
    assert "position-000000002.pt is damaged and passed over" in caplog.text


def test_damaged_checkpoints_do_not_displace_the_new_ones(tmp_path: Path) -> None:
    checkpoints = Checkpoints(tmp_path, keep=2)
    for position in (10, 20, 30):
        checkpoints.write(state_at(position), TRAINS)
    for position in (20, 30):
        (tmp_path / f"position-{position:09d}.pt").write_bytes(b"")
    checkpoints.write(state_at(11), TRAINS)
    checkpoints.write(state_at(12), TRAINS)
    found = checkpoints.furthest(TRAINS)
    assert found is not None
    assert found["position"] == 12


def test_a_training_does_not_silently_begin_again_when_all_checkpoints_are_damaged(tmp_path: Path) -> None:
    checkpoints = Checkpoints(tmp_path)
    checkpoints.write(state_at(1), TRAINS)
    (tmp_path / "position-000000001.pt").write_bytes(b"")
    with pytest.raises(
        CheckpointError, match=r"no checkpoint in .* can be read: .* delete them or give another folder"
    ):
        checkpoints.furthest(TRAINS)
    assert checkpoints.furthest(TRAINS, beyond=0) is None, "a rank that has a state goes on from it"


def test_a_checkpoint_of_a_later_version_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Checkpoints(tmp_path).write(state_at(1), TRAINS)
    with monkeypatch.context() as later:
        later.setattr("coxless.training.restart.checkpoint_file.FORMAT", 3)
        Checkpoints(tmp_path).write(state_at(2), TRAINS)
    with pytest.raises(CheckpointError, match=r"a later version of coxless has written .*000002.pt \(format 3"):
        Checkpoints(tmp_path).furthest(TRAINS)


@pytest.mark.parametrize(
    ("trains", "told"),
    [
        ({**TRAINS, "parameter 'a'": "float32 (4,)"}, r"parameter 'a' is float32 \(4,\) here and float32 \(3,\) there"),
        (dict(reversed(TRAINS.items())), "the order is another one"),
    ],
)
def test_a_checkpoint_of_another_model_is_an_error_that_says_in_what_it_differs(
    tmp_path: Path, trains: dict[str, str], told: str
) -> None:
    Checkpoints(tmp_path).write(state_at(1), TRAINS)
    with pytest.raises(StateMismatchError, match=told):
        Checkpoints(tmp_path).furthest(trains)


def test_a_file_in_place_of_the_folder_is_an_error_before_the_training_begins(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ValueError, match="this is a file, and a folder is needed"):
        Checkpoints(tmp_path / "file")


def test_a_folder_that_cannot_be_read_is_an_error_and_not_an_empty_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> list[str]:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "iterdir", refuse)  # the tests may run as root, whom nothing is refused
    with pytest.raises(CheckpointError, match=r"cannot be read: .*Permission denied"):
        Checkpoints(tmp_path).furthest(TRAINS)


def test_a_read_that_fails_is_no_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the job would resume an earlier checkpoint, and overwrite this one."""

    class Failing(io.BufferedReader):
        def read(self, size: int = -1) -> bytes:
            return self.unless_failing(super().read, size)

        def readinto(self, buffer: Any) -> int:
            return self.unless_failing(super().readinto, buffer)

        def unless_failing(self, call: Any, argument: Any) -> Any:
            if next(reads) == 0:
                raise OSError(errno.EIO, "the disk fails")
            return call(argument)

    usual = Path.open
    for position in (1, 2):
        Checkpoints(tmp_path).write(state_at(position), TRAINS)
    checkpoints = Checkpoints(tmp_path)
    monkeypatch.setattr(
        Path, "open", lambda path, *how: Failing(io.FileIO(path)) if "02.pt" in path.name else usual(path, *how)
    )
    reads = count(1)  # the read number 0 fails
    checkpoints.furthest(TRAINS)
    for failing in range(next(reads) - 1):
        reads = count(-failing)
        with pytest.raises(OutageError, match="the disk fails"):
            checkpoints.furthest(TRAINS)
    assert failing > 5


def test_a_stale_listing_hides_no_checkpoint_from_a_resume(tmp_path, monkeypatch):
    Checkpoints(tmp_path).write(state_at(1), TRAINS)
    stale, usual = [list(tmp_path.iterdir())], Path.iterdir
    Checkpoints(tmp_path).write(state_at(2), TRAINS)
    monkeypatch.setattr(Path, "iterdir", lambda path: stale.pop() if stale else usual(path))
    assert Checkpoints(tmp_path).furthest(TRAINS)["position"] == 2


def test_a_damaged_later_file_does_not_stand_in_for_a_write_whose_file_has_vanished(tmp_path, monkeypatch):
    def vanish(*_):
        raise OSError(errno.ESTALE, "Stale file handle")

    (tmp_path / "position-000000009.pt").touch()
    monkeypatch.setattr(os, "fsync", vanish)
    with pytest.raises(OSError, match="Stale"):
        Checkpoints(tmp_path).write(state_at(2), TRAINS)


def test_two_ranks_that_save_at_once_do_not_disturb_each_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoints = Checkpoints(tmp_path)
    save = torch.save

    def meanwhile(*arguments: Any, **options: Any) -> None:
        save(*arguments, **options)
        monkeypatch.undo()
        checkpoints.write(state_at(2), TRAINS)  # the former first rank is slower, and finds its file deleted

    monkeypatch.setattr("torch.save", meanwhile)
    checkpoints.write(state_at(1), TRAINS)
    assert positions(tmp_path) == [2]


def test_all_bytes_are_on_the_disk_before_the_name_and_the_name_before_the_last_checkpoint_goes(tmp_path, monkeypatch):
    """So a power cut at any moment leaves a whole checkpoint."""
    checkpoints, synced, fsync = Checkpoints(tmp_path, keep=1), [], os.fsync
    checkpoints.write(state_at(1), TRAINS)

    def note(descriptor):
        status = os.fstat(descriptor)
        what = "folder" if os.path.samestat(status, tmp_path.stat()) else (status.st_ino, status.st_size)
        synced.append((what, positions(tmp_path)))
        fsync(descriptor)

    def save(content, file, save=torch.save, **options):
        whole = io.BytesIO()
        save(content, whole, **options)
        file.write(whole.getvalue()[:-9])
        file.write(whole.getvalue()[-9:])  # stays in the buffer: torch does not promise to flush

    monkeypatch.setattr(os, "fsync", note)
    monkeypatch.setattr(torch, "save", save)
    checkpoints.write(state_at(2), TRAINS)
    final = (tmp_path / "position-000000002.pt").stat()
    assert synced == [((final.st_ino, final.st_size), [1]), ("folder", [1, 2])]
    assert positions(tmp_path) == [2]


def test_a_checkpoint_that_the_disk_does_not_confirm_replaces_nothing(tmp_path, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, "the disk fails")

    Checkpoints(tmp_path, keep=1).write(state_at(1), TRAINS)
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="the disk fails"):
        Checkpoints(tmp_path, keep=1).write(state_at(2), TRAINS)
    assert os.listdir(tmp_path) == ["position-000000001.pt"]


def test_checkpoints_of_later_positions_do_not_count_among_those_that_are_kept(tmp_path):
    for position in (8, 9, 1, 2, 3):
        Checkpoints(tmp_path, keep=2).write(state_at(position), TRAINS)
    assert positions(tmp_path) == [2, 3, 8, 9]

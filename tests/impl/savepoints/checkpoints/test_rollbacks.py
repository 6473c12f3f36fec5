"""`--resume-from` and `coxless checkpoints`."""

import re

import pytest
import torch
from click.testing import CliRunner

from coxless.cli import main
from coxless.errors import CheckpointError
from coxless.runtime.config import Settings
from coxless.savepoints.checkpoints import Folder
from coxless.storage.objects import locate
from tests.impl.savepoints.checkpoints.common import flip, folder_with, opened, peer, resumed, slot_file


@pytest.fixture
def path(folder, save):
    for step in (2, 4, 6):
        save(folder, step)
    return folder.path


def launch(path, request, **options):
    folder = folder_with(path, "next", **options)
    return folder, folder.take(resume_from=request).saved.step


def contents(path):
    return {each: each.read_bytes() for each in path.glob("savepoint-*/**/*") if each.is_file()}


def listed(path, *flags):
    result = CliRunner().invoke(main, ["checkpoints", str(path), *flags])
    assert result.exit_code == 0, result.output
    return [re.split(" {2,}", line) for line in result.output.splitlines()[1:]]


def test_later_checkpoints_never_win_and_keep_every_byte(path, save):
    before, (folder, step) = contents(path), launch(path, "2", keep=1)
    assert step == 2
    for step in range(3, 9):
        location = save(peer(folder, keep=1), step, tick=100 + step)
        assert torch.load(location / "model.pt")["b"] == 100 + step
        assert folder.take().saved.tick == 100 + step
    assert contents(path).items() >= before.items()
    assert [row[0] for row in listed(path)] == ["2", "4", "6", "8"]


def test_a_requeue_does_not_roll_back_again_and_a_new_label_does(path, save, caplog):
    launch(path, "2")
    folder, step = launch(path, "2")
    save(folder, 3)
    assert (step, launch(path, "2")[1], resumed(path)) == (2, 3, (3, 3))
    assert "add a new label: 2:2" in caplog.text
    assert launch(path, "2:2")[1] == 2


def test_a_rollback_can_be_undone(path, save):
    save(launch(path, "2")[0], 7)
    assert (launch(path, "6")[1], resumed(path)) == (6, (6, 6))


def test_a_missing_or_damaged_choice_is_refused_and_changes_nothing(path):
    with pytest.raises(CheckpointError, match=r"--resume-from 5 .* only of the steps 2, 4, 6"):
        launch(path, "5")
    folder, _ = launch(path, "4")
    with pytest.raises(CheckpointError, match=r"--resume-from 4 .* is damaged"):
        folder.take({folder.take().name: "a checksum differs"}, resume_from="4")
    assert resumed(path) == (6, 6)


def test_a_job_without_the_lease_rolls_nothing_back(path):
    def refuse(_):
        raise CheckpointError("in use")

    folder = Folder(path, "next")
    folder.acquire = refuse
    with pytest.raises(CheckpointError, match="in use"):
        folder.take(resume_from="2")
    assert resumed(path) == (6, 6)


def test_a_damaged_record_does_not_let_a_later_checkpoint_win(path):
    launch(path, "2")
    (path / "rollbacks.json").write_text("[{")
    with pytest.raises(CheckpointError, match=r"rollbacks\.json is damaged"):
        resumed(path)


def test_the_rollback_of_a_trainer_keeps_the_checkpoints(path, save):
    (folder := opened(path, keep=1)).keep_all("ckpt_path")
    for step in (7, 8):
        save(folder, step)
    assert [(row[0], row[5]) for row in listed(path)] == [*((n, "kept") for n in "246"), ("8", "resumes next")]


def test_the_listing_finds_a_flipped_bit_and_writes_nothing(path):
    flip(slot_file(path / "savepoint-000000006", 1), 70)
    owner, rows = (path / ".owner").read_bytes(), listed(path)
    assert [row[4].partition(":")[0] for row in rows] == ["ok", "ok", "damaged"]
    size = sum(each.stat().st_size for each in path.glob("*04/**/*") if each.suffix in (".slot", ".pt"))
    assert (rows[1][2], rows[1][5]) == (f"{size / 1024:.1f} KiB", "resumes next")
    assert listed(path, "--quick")[2][4] == "sizes ok"
    assert (path / ".owner").read_bytes() == owner


@pytest.mark.long
def test_both_work_in_a_bucket(s3, save):
    folder = opened(locate(s3.url))
    for step in (2, 4):
        save(folder, step)
    save(launch(folder.path, "2")[0], 3)
    rows = listed(s3.url)
    assert [row[4:] for row in rows] == [["ok", "kept"], ["ok", "resumes next"], ["ok", "set aside"]]
    assert all(re.fullmatch(r"[\d-]{10} [\d:]{8}", row[1]) for row in rows)


@pytest.mark.parametrize(("text", "error"), [("-1", "give a step"), ("../x", "give a step")])
def test_a_bad_value_names_the_way_out(text, error):
    with pytest.raises(ValueError, match=error):
        Settings({"COXLESS_RESUME_FROM": text}).check()

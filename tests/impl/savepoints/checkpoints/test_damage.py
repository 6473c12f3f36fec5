"""Damage costs the checkpoint that has it and no other, and its file is named."""

import json
import os

import pytest
import torch

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder
from coxless.savepoints.checkpoints.listing import entries
from coxless.storage import disks, files
from tests.impl.savepoints.checkpoints.common import BOTH, FIRST, edit, named, names, opened, resumed, slot_file

MANIFESTS = {
    "a bit of the format": lambda file: edit(file, '"format": 1', '"format": 3'),
    "nested": lambda file: file.write_text("[" * 200_000),
    "huge": lambda file: os.truncate(file, 64 << 30),
    "no text": lambda file: file.write_bytes(b"\xff\0\xfe" * 9),
    "a pipe": lambda file: (file.unlink(), os.mkfifo(file)),
}
UNREADABLE = {
    "a link to itself": lambda file: (file.unlink(), file.symlink_to(file)),
    "a newer format": lambda file: file.write_text(json.dumps({"format": 3})),
}


@pytest.mark.parametrize("step", [1, 2])
@pytest.mark.parametrize("damage", MANIFESTS)
def test_a_damaged_manifest_is_named_and_blocks_nothing(folder, save, caplog, damage, step):
    path = [save(folder, 1), save(folder, 2)][step - 1]
    MANIFESTS[damage](path / "manifest.json")
    listed = entries(folder.path, verify=True)
    assert "manifest.json is not valid" in listed[step - 1].integrity and listed[1].notes == ("resumes next",)
    assert resumed(folder.path) == (2, 2)
    assert str(path) in caplog.text and "manifest.json is not valid" in caplog.text
    save(opened(folder.path, keep=1), 3)
    assert names(folder.path) == named(3)


@pytest.mark.parametrize("cause", UNREADABLE)
def test_a_checkpoint_that_cannot_be_read_stays_and_ends_the_job_only_if_it_is_the_newest(folder, save, caplog, cause):
    UNREADABLE[cause](save(folder, 1) / "manifest.json")
    with pytest.raises(CheckpointError, match=named(1)[0]):
        folder.take()
    save(folder, 2)
    assert resumed(folder.path) == (2, 2) and entries(folder.path, verify=True)[0].integrity.startswith("unreadable")
    save(opened(folder.path, keep=1), 3)
    assert names(folder.path) == named(1, 3) and f"{named(1)[0]} cannot be read" in caplog.text


@pytest.mark.parametrize("name", [".DS_Store", "._model.pt", "Thumbs.db", ".nfs0001", "model/.DS_Store", "notes/a.txt"])
def test_a_file_of_another_program_in_an_unfinished_checkpoint_is_no_damage_and_stays(folder, save, name):
    save(folder, 1, [FIRST])
    next(folder.path.rglob("part.json")).unlink()
    (file := folder.path / named(1)[0] / name).parent.mkdir(exist_ok=True)
    file.write_text("theirs")
    assert Folder(folder.path, "next").take() is None
    assert file.read_text() == "theirs" and not [*folder.path.rglob("*.slot")]


def test_an_empty_slot_of_a_part_is_named(folder, save):
    save(folder, 1, [FIRST])
    os.truncate(slot_file(folder.path, 0), 0)
    assert "rank0.slot has 0 bytes" in entries(folder.path, verify=False)[0].integrity
    with pytest.raises(CheckpointError, match=r"rank0\.slot has 0 bytes"):
        folder.take()


def test_empty_weights_are_listed_and_written_again_once_the_manifest_is_deleted(folder, save):
    os.truncate((path := save(folder, 1)) / "model.pt", 0)
    assert entries(folder.path, verify=False)[0].integrity == "resumable, but model.pt is missing or damaged"
    (path / "manifest.json").unlink()
    assert resumed(folder.path) == (1, 1) and torch.load(path / "model.pt")["b"].tolist() == [1]


def test_a_slot_that_vanishes_at_any_time_of_the_write_fails_it(folder, save, monkeypatch):
    def put(place, name, content, put=files.put):
        put(place, name, content)
        if name.endswith(after):
            slot_file(place, 0).unlink()

    monkeypatch.setattr(files, "put", put)
    monkeypatch.setattr(disks, "CACHED", 0)
    for step, (after, ranks) in enumerate([("part.json", FIRST), ("manifest.json", BOTH)]):  # noqa: B007
        with pytest.raises(OSError, match=r"has not kept what was written: .*rank0\.slot is missing"):
            save(folder, step, [ranks])


def test_a_file_and_a_dangling_link_with_the_names_of_checkpoints_stay(folder, save):
    (folder.path / named(1)[0]).write_text("theirs")
    (folder.path / named(2)[0]).symlink_to("a disk that is not mounted")
    save(opened(folder.path, keep=1), 3)
    assert names(folder.path) == named(1, 2, 3)

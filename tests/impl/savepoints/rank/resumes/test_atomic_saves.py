"""An atomic `torch.save` succeeds wherever torch's own does."""

import os
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from unittest.mock import Mock

import pytest
import torch

from coxless.savepoints.rank.resumes import files
from coxless.savepoints.rank.resumes.files import atomic_saves

pytestmark = pytest.mark.slow

NEW = torch.arange(100_000)


@pytest.fixture
def old(tmp_path):
    torch.save(torch.zeros(100_000), file := tmp_path / "last.pt")
    return file


@pytest.mark.parametrize("name", ["last.pt", "größe.pt"])
@pytest.mark.parametrize("contents", [NEW, 1], ids=["within a tensor", "at the end"])
def test_a_draft_that_the_disk_refuses_is_written_in_place_with_one_warning(old, monkeypatch, caplog, name, contents):
    file, drafts, wrote = old.rename(old.with_name(name)), [], []

    @contextmanager
    def refused(target):
        drafts.append(target)
        yield "/dev/full"

    monkeypatch.setattr(files, "_draft", refused)
    monkeypatch.setattr(files, "zipfile", Mock(is_zipfile=lambda path: False))  # that device reads as endless zeros
    with atomic_saves(wrote.append):
        for _ in range(2):
            file.write_text("old")
            torch.save(contents, file)
            assert torch.as_tensor(torch.load(file)).equal(torch.as_tensor(contents))
    assert (drafts, wrote) == ([str(file)], [str(file)] * 2)
    assert [each.partition(",")[0] for each in caplog.messages] == [f"torch.save writes {str(file)!r} in place"]


def test_no_draft_fills_a_disk_that_is_known_to_lack_the_room(old, monkeypatch, caplog):
    monkeypatch.setattr(os, "statvfs", lambda _: Mock(f_blocks=999, f_bavail=97, f_frsize=4096))
    inode = old.stat().st_ino
    with atomic_saves():
        torch.save(NEW, old)
    assert torch.load(old).equal(NEW) and old.stat().st_ino == inode and "in place" in caplog.text


def test_a_draft_that_cannot_be_opened_twice_is_left_out(old, monkeypatch):
    monkeypatch.setattr(files, "_writer_of", Mock(side_effect=RuntimeError("File cannot be opened")))
    with atomic_saves():
        torch.save(NEW, old)
    assert torch.load(old).equal(NEW) and list(old.parent.iterdir()) == [old]


def test_a_file_that_the_script_holds_open_gets_the_new_contents(tmp_path):
    with (
        atomic_saves(),
        tempfile.NamedTemporaryFile(dir=tmp_path) as named,
        tempfile.TemporaryFile(dir=tmp_path) as bare,
    ):
        for number in range(2):
            for file, path in ((named, named.name), (bare, f"/proc/self/fd/{bare.fileno()}")):
                torch.save(number, path)
                with open(os.dup(file.fileno()), "rb") as held:
                    held.seek(0)
                    assert torch.load(held) == number
    assert not list(tmp_path.iterdir())


GROWS = """
import torch
from coxless.savepoints.rank.resumes.files import atomic_saves

with atomic_saves():
    for name in ("last.pt", "größe.pt"):
        for size in (3, 10):  # the free room is larger than the first file, and smaller than the second
            torch.save(torch.full([size << 18], 1.0), name)
        print(torch.load(name).sum().item())
        __import__("os").remove(name)
"""


@pytest.mark.long
def test_a_file_grows_on_a_real_volume_that_has_room_for_one_copy(tmp_path):
    unshare = ["unshare", "--mount", *["--map-root-user"] * bool(os.getuid())]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        pytest.skip("it needs a mount namespace")
    mount = f'mount -t tmpfs -o size=12m tmpfs {tmp_path} && cd {tmp_path} && exec "$@"'
    command = [*unshare, "sh", "-c", mount, "sh", sys.executable, "-c", GROWS]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.stdout.split(), done.stderr.count("in place")) == ([str(float(10 << 18))] * 2, 2), done.stderr

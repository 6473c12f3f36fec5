"""Savepoints on disk: what is resumed, what a kill leaves, and what stays."""

import errno
import itertools
import json
import math
import os
import resource
import shutil
from pathlib import Path

import pytest
import torch
import xxhash

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder, Saved
from tests.impl.savepoints.checkpoints.common import (
    BOTH,
    CancelledError,
    assert_same,
    committed,
    edit,
    export,
    flip,
    named,
    names,
    newest,
    nothing,
    opened,
    resumed,
    slot_file,
)
from tests.impl.savepoints.handmade_slots import fill

# Resuming


def test_a_new_folder_is_made_by_take_and_has_no_checkpoint(tmp_path):
    folder = Folder(tmp_path / "a" / "b", "run")
    assert not (tmp_path / "a").exists()
    assert newest(folder) is None
    assert names(tmp_path / "a" / "b") == []


def test_the_rank_files_are_the_slots_and_the_manifest_describes_every_file(folder, slot):
    slots = [slot(7, rank, {"w": torch.randn(5)}) for rank in range(2)]
    path = Path(folder.write_parts(Saved(7, 40, 20, 2), {BOTH: slots}, progress=nothing, released=nothing))
    assert path == folder.path / "savepoint-000000020"
    manifest = json.loads((path / "manifest.json").read_text())
    assert manifest.items() >= {"format": 1, "number": 7, "tick": 40, "step": 20, "ranks": 2}.items()
    assert manifest["files"] == {
        str(each.relative_to(path)): {
            "size": each.stat().st_size,
            "xxh3_64": xxhash.xxh3_64_hexdigest(each.read_bytes()),
        }
        for each in path.rglob("*")
        if each.is_file() and each.suffix != ".json"
    }
    saved, descriptors = newest(Folder(folder.path, "next"))
    assert saved == Saved(7, 40, 20, 2)
    for descriptor, original in zip(descriptors, slots, strict=True):
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.write(descriptor, b"x")
        with open(descriptor, "rb") as file:
            assert file.read() == os.pread(original.extents[0].file.descriptor, original.size, 0)


DAMAGE = {
    "a flipped bit": lambda path: flip(slot_file(path, 1), 4096),
    "a short file": lambda path: os.truncate(slot_file(path, 1), 100),
    "a lost file": lambda path: slot_file(path, 1).unlink(),
    "no manifest and no record": lambda path: [each.unlink() for each in [*path.rglob("*.json")]],
    "no manifest and a lost file": lambda path: ((path / "manifest.json").unlink(), slot_file(path, 1).unlink()),
    "only weights": lambda path: ((path / "manifest.json").unlink(), shutil.rmtree(slot_file(path, 1).parents[1])),
}
MENDED = {
    "a lost manifest": lambda path: (path / "manifest.json").unlink(),
    "an empty manifest": lambda path: (path / "manifest.json").write_text(""),
    "a list as manifest": lambda path: (path / "manifest.json").write_text("[]"),
    "another tick": lambda path: edit(path / "manifest.json", '"tick": 2', '"tick": 3'),
    "other ranks": lambda path: edit(path / "manifest.json", '"ranks": 2', '"ranks": 3'),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_checkpoint_is_named_and_passed_over_and_alone_it_is_an_error(folder, save, caplog, damage):
    older, latest = save(folder, 1), save(folder, 2)
    DAMAGE[damage](latest)
    assert resumed(folder.path) == (1, 1)
    assert f"{latest} is damaged" in caplog.text
    shutil.rmtree(older)
    with pytest.raises(CheckpointError, match=r"can be read \(savepoint-000000002: .*delete them"):
        newest(Folder(folder.path, "next"))
    assert not [each for each in Path("/proc/self/fd").iterdir() if each.resolve().is_relative_to(latest)]


@pytest.mark.parametrize("damage", MENDED)
def test_a_damaged_manifest_is_written_anew_from_whole_parts(folder, save, damage):
    path = save(folder, 2)
    manifest = (path / "manifest.json").read_text()
    MENDED[damage](path)
    assert resumed(folder.path) == (2, 2)
    assert (path / "manifest.json").read_text() == manifest


def test_no_training_is_lost_because_a_user_has_moved_the_weights_away(folder, save, caplog):
    (save(folder, 1) / "model.pt").unlink()
    assert resumed(folder.path) == (1, 1)
    assert "model.pt" in caplog.text


def test_a_newer_format_is_refused_although_an_older_checkpoint_is_whole(folder, save):
    save(folder, 1)
    (save(folder, 2) / "manifest.json").write_text('{"format": 3}')
    with pytest.raises(CheckpointError, match=r"savepoint-000000002: it has format 3.*Upgrade coxless"):
        newest(Folder(folder.path, "next"))


def test_checkpoints_of_the_other_front_ends_are_refused_only_if_they_are_alone(folder, save):
    (folder.path / "position-000000005.pt").touch()
    with pytest.raises(CheckpointError, match=r"position-000000005\.pt.*another folder"):
        newest(Folder(folder.path, "next"))
    save(folder, 1)
    assert resumed(folder.path) == (1, 1)


def test_a_folder_that_cannot_be_written_is_refused_at_the_start(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with pytest.raises(CheckpointError, match=r"no checkpoint can be written to .*file: .*Give a folder"):
        newest(Folder(tmp_path / "file", "run"))

    def read_only(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Path, "replace", read_only)
    with pytest.raises(CheckpointError, match="Read-only file system"):
        newest(Folder(tmp_path / "folder", "run"))
    assert names(tmp_path / "folder") == []


# Kills, errors and other jobs


@pytest.mark.slow
@pytest.mark.parametrize(("before", "step"), [(None, 1), (1, 2), (1, 1)], ids=["first", "next step", "same step"])
def test_a_kill_at_any_moment_leaves_the_old_or_the_new_checkpoint(tmp_path, save, monkeypatch, caplog, before, step):
    """A copy of the folder before each operation on it is what a kill at that moment leaves."""
    folder = opened(tmp_path / "live", keep=1)
    if before:
        save(folder, before, tick=10)
    copies = []

    def kill():
        copies.append(tmp_path / str(len(copies)))
        for source in [folder.path, *sorted(folder.path.rglob("*"))]:
            target = copies[-1] / source.relative_to(folder.path)
            mkdir(target) if source.is_dir() else shutil.copyfile(source, target)

    def after_a_kill(operation):
        return lambda *arguments, **options: (kill(), operation(*arguments, **options))[1]

    mkdir = os.mkdir
    with monkeypatch.context() as patch:
        for name in ("mkdir", "fsync", "rename", "replace", "unlink", "rmdir"):
            patch.setattr(os, name, after_a_kill(getattr(os, name)))
        save(folder, step, tick=20, released=kill)
    outcomes = []
    for copy in copies:
        outcomes.append(resumed(copy) if before or any(copy.rglob("part.json")) else newest(Folder(copy, "next")))
        save(opened(copy, keep=1), step, tick=30)
        assert names(copy) == named(step)
    assert [outcome for outcome, _ in itertools.groupby(outcomes)] == [before and (before, 10), (step, 20)]
    assert all(each.startswith("there is no checkpoint to resume") for each in caplog.messages)
    assert len(caplog.messages) == 2 * outcomes.count(None), "two jobs open each copy, and each is told once"


@pytest.mark.slow
def test_a_write_that_is_cancelled_at_any_call_leaves_no_debris_and_releases_the_slots_once(folder, save):
    save(folder, 1)
    for last in itertools.count():
        calls, releases = itertools.count(), []

        def progress(calls=calls, last=last):
            if next(calls) == last:
                raise CancelledError

        try:
            save(folder, 2, progress=progress, released=lambda releases=releases: releases.append(1))
        except CancelledError:
            if (path := folder.path / named(2)[0]).exists():
                left = {each.name for each in path.rglob("*") if each.is_file()}
                assert left == {"part.json", "rank0.slot", "rank1.slot"}, "only a whole part stays"
                shutil.rmtree(path)
            assert (names(folder.path), releases) == (named(1), [1])
        else:
            break
    assert next(calls) == last > 5, "no cancellation was swallowed"


def test_the_slots_are_released_before_any_flush_and_all_is_flushed_before_the_manifest(folder, slot, monkeypatch):
    sealed, events = slot(1, 0, {"w": torch.arange(4.0)}), []

    def released():
        events.append("released")
        os.pwrite(sealed.extents[0].file.descriptor, bytes(sealed.size), 0)

    def fsync(descriptor):
        events.append((os.fstat(descriptor).st_ino, len([*folder.path.rglob("[!.]*.json")])))

    monkeypatch.setattr(os, "fsync", fsync)
    path = export(folder, [sealed], lambda: events.append("progress"), released)
    before, after = events[: events.index("released")], events[events.index("released") + 1 :]
    assert set(before) == {"progress"}
    part = slot_file(path, 0).parent
    flushed = [
        [part / "rank0.slot", part / "part.json", part, part.parent, path, folder.path],  # before the record shows
        [part, path / "model.pt", path / "manifest.json", path],  # before the manifest shows
        [path],
    ]
    assert {(each.stat().st_ino, phase) for phase, paths in enumerate(flushed) for each in paths} <= set(after)
    assert_same(torch.load(path / "model.pt"), {"w": torch.arange(4.0)})


def test_a_large_tensor_is_written_with_progress_and_without_a_copy(folder, slot):
    size = 48 << 20
    sealed, written, private = slot(1, 0, {"w": torch.ones(size // 4)}), [], []

    def progress():
        written.append(sum(each.stat().st_size for each in folder.path.rglob("*")))
        private.append(int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0]) << 10)

    export(folder, [sealed], progress)
    assert written[-1] > 2 * size
    assert max(b - a for a, b in itertools.pairwise([0, *written])) <= 16 << 20
    assert max(private) - private[0] < size / 2


@pytest.mark.parametrize("full_in", ["a rank file", "the weights"])
def test_a_full_disk_is_an_os_error_and_leaves_the_earlier_checkpoint(folder, save, slot, full_in):
    save(folder, 1)
    slots = [slot(1, rank, {f"w{rank}": torch.ones(25_000)}) for rank in range(2)]
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (50_000 if full_in == "a rank file" else 150_000, limits[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            export(folder, slots, step=2)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    if full_in == "the weights":  # the part is whole, so no step is lost once there is room
        assert not [*folder.path.rglob(".partial*")]
        shutil.rmtree(committed(folder, Saved(1, 2, 2, 2)))
    assert names(folder.path) == named(1)
    assert resumed(folder.path) == (1, 1)


def test_a_folder_that_has_vanished_is_not_made_again_below_its_mount_point(folder, save):
    with pytest.raises(CheckpointError, match="no longer mounted"):
        save(folder, 1, released=lambda: shutil.rmtree(folder.path))
    with pytest.raises(CheckpointError, match="no longer mounted"):
        save(folder, 2)
    assert not folder.path.exists()


def test_a_slot_that_is_reused_during_the_write_makes_no_checkpoint(folder, slot):
    sealed = slot(1, 0, {"w": torch.ones(3)})
    with pytest.raises(CheckpointError, match="not savepoint 1"):
        export(folder, [sealed], lambda: fill(sealed.extents[0].file.descriptor, 2, 0, {"w": torch.zeros(3)}))
    assert names(folder.path) == []


@pytest.mark.parametrize("run", ["run", "zweiter Läufer"])
def test_a_job_that_takes_over_makes_the_writes_of_the_first_one_fail(folder, save, run):
    save(folder, 1)
    with pytest.raises(CheckpointError, match=f"another job .*{run[:7]}.* has taken over"):
        save(folder, 2, tick=2, released=lambda: save(opened(folder.path, run), 2, tick=5))
    with pytest.raises(CheckpointError, match="has taken over"):
        save(folder, 3)
    assert names(folder.path) == named(1, 2)
    assert resumed(folder.path) == (2, 5)


# Retention


def test_the_newest_checkpoints_stay_and_so_do_the_files_of_the_user(folder, save, tmp_path):
    (folder.path / "savepoint-best").mkdir()
    save(folder, 1).rename(tmp_path / "elsewhere")
    (folder.path / named(1)[0]).symlink_to(tmp_path / "elsewhere")
    for step in (2, 3, 4, 10**9):
        save(folder, step)
    assert names(folder.path) == [*named(3, 4, 10**9), "savepoint-best"]
    assert (tmp_path / "elsewhere" / "manifest.json").exists()


def test_a_damaged_checkpoint_takes_no_place_of_a_whole_one(folder, save):
    save(folder, 10)
    DAMAGE["a flipped bit"](save(folder, 20))
    folder = opened(folder.path, keep=2)
    save(folder, 15)
    assert names(folder.path) == named(10, 15, 20)
    save(folder, 25)
    assert names(folder.path) == named(15, 25)


def test_the_newest_finite_checkpoint_outlives_diverged_ones_also_in_a_later_job(tmp_path, save, caplog):
    folder = opened(tmp_path, keep=1)
    for step, value in enumerate([None, None, math.inf, math.nan]):
        save(folder, step, value=value)
    assert "savepoint-000000001 is kept" in caplog.text
    folder = opened(tmp_path, keep=1)
    assert "savepoint-000000003 has NaN weights" in caplog.text
    save(folder, 4, value=math.nan)
    assert names(tmp_path) == named(1, 4)
    save(folder, 5)
    assert names(tmp_path) == named(5)


def test_nan_does_not_replace_the_finite_checkpoint_of_the_same_step(folder, save):
    finite, diverged = save(folder, 1), save(folder, 1, tick=2, value=math.nan)
    assert resumed(folder.path) == (1, 2)
    assert torch.load(finite / "model.pt")["b"].tolist() == [1]
    shutil.rmtree(diverged)
    assert (resumed(folder.path), finite.name) == ((1, 1), *named(1))


def test_a_constant_infinity_is_no_divergence(tmp_path, save):
    folder = opened(tmp_path, keep=1)
    for step, value in enumerate([-math.inf, -math.inf, math.nan]):
        save(folder, step, value=value)
    assert names(tmp_path) == named(1, 2)


@pytest.mark.parametrize("dtype", [torch.half, torch.bfloat16, torch.float, torch.double, torch.cfloat, torch.cdouble])
def test_the_manifest_counts_nans_and_infinities(folder, slot, dtype):
    largest = torch.finfo(dtype).max
    weight = torch.tensor([0, largest, -largest, math.inf, -math.inf, math.nan, -math.nan, math.nan], dtype=dtype)
    path = export(folder, [slot(1, 0, {"w": weight, "count": torch.tensor([-1])})])
    assert json.loads((path / "manifest.json").read_text()).items() >= {"nans": 3, "infinities": 2}.items()


def test_the_last_checkpoint_before_a_drift_is_not_pruned(folder, save):
    for step in range(1, 9):
        folder.drifted_at = 3 if step > 3 else None
        save(folder, step)
    assert names(folder.path) == named(2, 6, 7, 8)

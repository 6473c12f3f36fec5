"""What keeps a folder from counting, or deleting, the wrong checkpoint."""

import errno
import math
import os
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from coxless.errors import (
    CheckpointError,
)
from coxless.savepoints.checkpoints import Folder, bases, listing, rollbacks, stored_slots
from coxless.savepoints.checkpoints.manifest import Manifest
from coxless.savepoints.machine import Saved
from coxless.storage import files, flushing, requirements
from coxless.storage.ownership import Owner, read_owner, write_owner
from coxless.storage.retention import Retention
from tests.impl.savepoints.checkpoints.common import (
    BOTH,
    FIRST,
    allocate,
    export,
    named,
    names,
    nothing,
    opened,
    resumed,
)
from tests.impl.savepoints.with_base import slot_with_base


def test_the_fence_is_asked_before_the_slots_the_record_the_weights_and_the_manifest(folder, save):
    for step, left in enumerate([[], [], ["part.json"], ["model.pt", "part.json"]]):
        folder.fence = Mock(side_effect=[*[None] * step, CheckpointError("left out")])
        with pytest.raises(CheckpointError, match="left out"):
            save(folder, step)
        assert (
            sorted(each.name for each in folder.path.glob(f"*{step}/**/*") if each.suffix in (".json", ".pt")) == left
        )


def test_only_a_whole_checkpoint_of_this_job_that_is_not_set_aside_is_evidence(folder, save):
    assert folder.newest_committed() is None
    for step, parts in ((1, [BOTH]), (2, [BOTH]), (3, [FIRST])):
        save(folder, step, parts)
    assert folder.newest_committed().step == 2
    folder.take(resume_from="1")
    assert folder.newest_committed().step == 1
    for job in ("0", "z"):
        write_owner(folder.path, Owner(job))
        with pytest.raises(CheckpointError, match="taken over"):
            folder.newest_committed()


def test_the_leases_are_awaited_once_and_before_the_owner_changes(folder):
    other = Folder(folder.path, "other")
    other.acquire = Mock(side_effect=[CheckpointError("in use"), None])
    with pytest.raises(CheckpointError, match="in use"):
        other.take()
    assert read_owner(folder.path).job == folder.job
    other.take()
    write_owner(folder.path, Owner(other.job, ended=True))
    other.take()
    assert not read_owner(folder.path).ended


def test_discarding_a_savepoint_spares_all_others_also_of_its_step(folder, save):
    save(folder, 1)
    path = save(folder, 2)
    save(folder, 2, [FIRST], tick=3)
    folder.discard(Saved(3, 2, 2, 2))
    assert names(path) == ["3-0000000000004"] and folder.newest_committed().step == 1


def test_a_late_write_of_an_older_savepoint_deletes_no_newer_one(folder, save):
    folder.keep = 1
    for step, tick in ((5, 7), (5, 6), (4, 4)):
        save(folder, step, tick=tick)
    assert resumed(folder.path) == (5, 7)


def test_a_slot_of_another_savepoint_makes_no_checkpoint(folder, slot):
    for number in (2, 4):
        with pytest.raises(CheckpointError, match="not savepoint 3"):
            folder.write_parts(Saved(3, 1, 1, 1), {FIRST: [slot(number, 0, {})]}, progress=nothing, released=nothing)


def test_a_renamed_checkpoint_and_a_manifest_with_wrong_files_are_damaged(folder, save):
    path = save(folder, 5)
    manifest = Manifest.decoded((path / "manifest.json").read_bytes())
    for change, reason in (
        ({"saved": manifest.saved._replace(step=4)}, "renamed from savepoint-000000004"),
        ({"saved": manifest.saved._replace(step=6)}, "renamed from savepoint-000000006"),
        ({"files": {}}, "does not list all its slots"),
        ({"files": manifest.files | {"../other": files.Checksum(0, "")}}, "outside its folder"),
    ):
        (path / "manifest.json").write_bytes(manifest._replace(**change).encoded())
        assert reason in listing.entries(folder.path, verify=False)[0].integrity and folder.newest_committed() is None


def test_a_record_that_the_storage_has_dropped_fails_the_write(folder, save, monkeypatch):
    monkeypatch.setattr(files, "put", Mock())
    with pytest.raises(OSError, match=r"has not kept what was written: .*ranks0-0of2\.\w{8} is gone"):
        save(folder, 1, [FIRST])


def test_the_listing_tells_whole_uncommitted_and_incomplete_checkpoints_apart(folder, save):
    folder.entropy = ((0, "seed"),)
    first = save(folder, 1, value=math.nan)
    (save(folder, 2) / "manifest.json").unlink()
    save(folder, 3, [FIRST])
    entries = listing.entries(folder.path, verify=True)
    assert [(each.integrity, each.notes, bool(each.time)) for each in entries] == [
        ("ok", ("NaN weights",), True),
        ("uncommitted: all parts are there", ("resumes next",), False),
        ("incomplete", (), False),
    ]
    assert entries[0].size == sum(each.stat().st_size for each in first.rglob("*") if each.suffix in (".slot", ".pt"))
    assert listing.stored_entropy(folder.path) == folder.entropy


def test_fingerprints_are_kept_by_their_ranks_and_only_beside_a_checkpoint(folder, save):
    path = save(folder, 1)
    found = folder.take()
    for saved, ranks in ((found.saved, range(4)), (found.saved, range(4, 8)), (Saved(9, 9, 9, 8), BOTH)):
        folder.add_fingerprints(saved, ranks, bytes(ranks))
    assert folder.fingerprints(found.name, range(4, 8)) == [bytes(range(4, 8))] and names(folder.path) == named(1)
    assert len(list(path.glob("*/fingerprints.ranks4-7.json"))) == 1


def test_a_missed_multiple_is_named_and_the_next_checkpoint_stays_for_it(folder, save, caplog):
    folder.keep_every = 10
    save(folder, 33)
    assert caplog.messages == ["step 30 has no checkpoint, so that of step 33 stays for good"]
    assert list(filter(Retention(period=3).is_multiple, range(10))) == [3, 6, 9] and Retention(period=1).is_multiple(1)
    assert Retention(period=3).permanent([2, 3, 4, 7, 8, 9]) == {3, 7, 9}


def test_a_rollback_needs_one_whole_checkpoint_and_lists_the_last_20():
    found = [SimpleNamespace(saved=Saved(0, 0, min(n, 29), 1), manifest=True, name=f"n{n}") for n in range(31)]
    for request, text in (("99", "the steps 10, 11,"), ("29", "give one of n29, n30")):
        with pytest.raises(ValueError, match=text):
            rollbacks.chosen(request, found, rollbacks.Rollback(set_aside=("n29", "n30")))


def test_on_a_full_disk_only_a_file_that_allows_it_is_rewritten_in_place(tmp_path, monkeypatch):
    files.overwrite(tmp_path, "lease", b"[1, 2, 3]")
    for code, options, outcome in (
        (errno.ENOSPC, {}, pytest.raises(OSError, match="why")),
        (errno.EIO, {"in_place_if_full": True}, pytest.raises(OSError, match="why")),
        (errno.ENOSPC, {"in_place_if_full": True}, nullcontext()),
    ):
        monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(code, "why")))
        with outcome:
            files.overwrite(tmp_path, "lease", b"[4]", **options)
    assert files.read_json(tmp_path, "lease") == [4] and files.fresh_names_in(tmp_path) == ["lease"]


def test_the_latest_staged_copy_stands_in_for_a_torn_file(tmp_path, monkeypatch):
    others = [f"{name}.new-9-00000000" for name in "ac"]
    for name in ("b", *others):
        (tmp_path / name).write_text("[")
    monkeypatch.setattr(Path, "replace", Mock(side_effect=OSError(errno.EIO, "why")))
    for number in range(1, 4):
        with pytest.raises(OSError, match="why"):
            files.overwrite(tmp_path, "b", b"%d" % number)
        assert files.read_json(tmp_path, "b") == number and any(tmp_path.glob(f"b.new-{number}-????????"))
    files.remove_json(tmp_path, "b")
    assert names(tmp_path) == others


def test_a_short_read_is_an_outage_and_any_other_checksum_is_damage(tmp_path):
    (tmp_path / "slot").write_bytes(b"12345")
    for size, digest, error in ((6, "0", OSError), (5, "0", ValueError), (4, "z", ValueError)):
        with pytest.raises(error):
            stored_slots.open_verified(tmp_path / "slot", files.Checksum(size, digest), allocate, nothing)


def test_reads_and_flushes_have_bounded_sizes(slot, tmp_path, monkeypatch):
    assert list(stored_slots.pieces(Mock(read=lambda *span: span), 7, 2**23 + 5)) == [
        (7, 2**22),
        (7 + 2**22, 2**22),
        (7 + 2**23, 5),
    ]
    url = Mock(spec=files.Url, read_bytes=bytes)
    assert files.read_metadata(url, 2**28) == b"" and flushing.RANGE == 2**28
    with pytest.raises(ValueError, match="bytes"):
        files.read_metadata(url, 2**28 + 1)
    sealed = slot(1, 0, {})
    size = (tmp_path / "slot").write_bytes(sealed.read(0, sealed.size))
    with pytest.raises(ValueError, match="beyond its end"):
        stored_slots.StoredSlot(tmp_path / "slot", size, 1).read(size - 6, 7)


def test_a_base_loads_whole_wherever_its_pieces_end(folder, monkeypatch):
    image = slot_with_base(1, 0, {"a": torch.rand(300_000), "b": torch.rand(200_001), "c": torch.rand(250_000)})
    monkeypatch.setattr(bases, "expect", expect := Mock())
    assert not (export(folder, [image]) / "model.pt").exists()  # it would hold the frozen weights again
    expect.assert_called_once_with(image.base.size)
    for size in (100_003, 1_500_001):
        monkeypatch.setattr(files, "PIECE_BYTES", size)
        assert bytes(folder.open_base(image.base, allocate, nothing).mapped) == bytes(image.base_file.mapped)
    assert listing.entries(folder.path, verify=False)[0].notes[-1] == "needs 3 MiB in frozen/"
    (debris := folder.path / "frozen/.partial-0").touch()
    opened(folder.path)
    os.truncate(folder.path / bases.data_of(image.base.key), 9)
    with pytest.raises(OSError, match="ended after 9"):
        folder.open_base(image.base, allocate, nothing)
    assert not debris.exists()


def test_a_full_folder_counts_as_shared_and_a_failing_one_does_not(folder, monkeypatch):
    monkeypatch.setattr(
        requirements, "probe", Mock(side_effect=[OSError(errno.ENOSPC, "full"), OSError(errno.EIO, "why")])
    )
    folder.check_shared()
    with pytest.raises(OSError, match="why"):
        folder.check_shared()

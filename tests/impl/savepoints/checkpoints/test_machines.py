"""Several machines write one checkpoint: in a folder, in one without rename, and in a bucket."""

import errno
import io
import itertools
import logging
import math
import multiprocessing
import os
import shutil
import tempfile
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import pytest
import torch

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.images import Image
from coxless.savepoints.slots import Reader
from coxless.storage.objects import PART, locate
from tests.impl.savepoints.checkpoints.common import (
    BOTH,
    FIRST,
    SECOND,
    allocate,
    assert_same,
    committed,
    export,
    flip,
    loaded_by_dcp,
    named,
    names,
    newest,
    opened,
    peer,
    resumed,
    slot_file,
)
from tests.impl.savepoints.checkpoints.storage.strikes import files_in
from tests.s3 import KEY, SECRET

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is .*unavailable or uninitialized")


@pytest.fixture(params=["folder", "mounted bucket", pytest.param("s3", marks=pytest.mark.long)])
def place(request, tmp_path, monkeypatch):
    if request.param == "s3":
        return locate(request.getfixturevalue("s3").url)

    def refusing(operation):
        def refuse(source, target, **options):
            if any(os.fspath(each).startswith(str(tmp_path)) for each in (source, target)):
                raise OSError(errno.ENOSYS, "Function not implemented")
            return operation(source, target, **options)

        return refuse

    for name in ("rename", "replace", "link") if request.param == "mounted bucket" else ():
        monkeypatch.setattr(os, name, refusing(getattr(os, name)))
    return tmp_path / "checkpoints"


@pytest.fixture
def copy(place, request, tmp_path):
    """What lies there now, as a folder. A bucket is read with boto3."""

    def download():
        if isinstance(place, Path):
            return place
        s3, target = request.getfixturevalue("s3"), Path(tempfile.mkdtemp(dir=tmp_path))
        for key in list(s3.keys()):
            (target / key).parent.mkdir(parents=True, exist_ok=True)
            (target / key).write_bytes(s3.get(key))
        return target

    return download


def test_the_last_machine_commits_and_a_second_write_changes_nothing(place, copy, save):
    one = opened(place)
    other, saved, location = peer(one), Saved(6, 5, 5, 2), f"{place}/savepoint-000000005"
    other.check_shared()
    assert [save(other, 5, [SECOND]), save(one, 5, [SECOND]), committed(one, saved)] == [None] * 3
    with pytest.raises(CheckpointError, match="it has only 1 of 2 ranks"):
        one.take()
    assert str(save(one, 5, [FIRST])) == committed(other, saved) == location
    before = files_in(copy())
    assert str(save(other, 5, [FIRST, SECOND])) == location
    assert files_in(copy()) == before
    assert sum(name.endswith(".slot") for name in before) == 2
    found = one.take()
    assert (found.saved, found.parts) == (saved, (FIRST, SECOND))
    (descriptor,) = other.open_part(found.name, SECOND, allocate)
    assert Image.of_file(os.dup(descriptor), 6).tensor("/b").tolist() == [5]
    os.close(descriptor)


def test_machines_may_write_the_same_parts_and_commit_at_once(place, copy, save):
    folder, barrier = opened(place), threading.Barrier(4, timeout=100)

    def machine(ranks):
        calls = itertools.count()
        return save(peer(folder), 1, [ranks], progress=lambda: next(calls) or barrier.wait())

    with ThreadPoolExecutor(4) as pool:
        assert any([*pool.map(machine, [FIRST, SECOND] * 2)])
    assert resumed(place) == (1, 1)
    expected = {"a": torch.ones(3), "b": torch.ones(1)}
    assert_same(loaded_by_dcp(copy() / named(1)[0] / "model", expected), expected)


def test_savepoints_of_one_step_are_not_mixed_and_the_later_one_has_the_weights(place, copy, save):
    folder = opened(place)
    save(folder, 1)
    assert [save(folder, 1, [SECOND], tick=2), save(folder, 1, [FIRST], tick=3)] == [None, None]
    assert folder.take().saved.tick == 1
    save(folder, 1, [SECOND], tick=3)
    path, expected = copy() / named(1)[0], {"a": torch.ones(3), "b": torch.tensor([3.0])}
    assert names(path) == ["3-0000000000004", "manifest.json", "model"]
    save(folder, 1, tick=2)  # a slow machine
    assert resumed(place) == (1, 3)
    assert_same(loaded_by_dcp(copy() / named(1)[0] / "model", expected), expected)


def test_a_commit_prunes_abandoned_parts_but_not_those_of_a_later_step(place, copy, save):
    folder = opened(place, keep=1)
    for step, ranks in [(1, BOTH), (2, FIRST), (4, FIRST), (3, BOTH)]:
        save(folder, step, [ranks])
    assert names(copy()) == named(3, 4)
    assert save(folder, 4, [SECOND])


def test_damage_that_one_machine_has_found_counts_for_all_and_a_second_write_mends_it(place, copy, save):
    def damage(step):
        here = copy()
        name = str(slot_file(here / named(step)[0], 1).relative_to(here))
        flip(here / name, 4096)
        (place / name).write_bytes((here / name).read_bytes())
        return peer(opened(place), keep=2)

    folder = opened(place)
    save(folder, 1)
    save(folder, 2)
    save(damage(2), 3)
    assert names(copy()) == named(1, 3)
    other = damage(3)
    assert committed(other, Saved(4, 3, 3, 2)) is None
    save(other, 3)
    assert resumed(place) == (3, 3)


def test_a_job_that_was_replaced_completes_no_checkpoint(place, save):
    folder, calls = opened(place), itertools.count()
    save(folder, 1)
    save(folder, 2, [FIRST])
    with pytest.raises(CheckpointError, match="has taken over"):
        save(folder, 2, [SECOND], progress=lambda: next(calls) or opened(place))
    assert resumed(place) == (1, 1)


def test_abandoned_parts_make_room_on_a_full_disk(folder, save):
    def full():
        raise OSError(errno.ENOSPC, "No space left on device")

    for step, ranks in [(1, BOTH), (2, FIRST), (4, FIRST)]:
        save(folder, step, [ranks])
    with pytest.raises(OSError, match="No space"):
        save(folder, 3, progress=full)
    assert names(folder.path) == named(1, 4)


@pytest.mark.parametrize(
    ("room", "diverges", "kept"), [(3, 9, (4, 5, 6)), (2, 9, (5, 6)), (1, 9, (1,)), (3, 3, (2, 5, 6))]
)
def test_a_full_disk_keeps_the_newest_checkpoints_and_always_a_whole_finite_one(folder, save, room, diverges, kept):
    def write():
        if len(names(folder.path)) > room:
            raise OSError(errno.ENOSPC, "No space left on device")

    for step in range(1, 7):
        with suppress(OSError):
            save(folder, step, value=math.nan if step >= diverges else None, progress=write)
    assert names(folder.path) == named(*kept) and resumed(folder.path)[0] == kept[-1]


def test_taking_the_folder_again_does_not_disturb_a_write(folder, save):
    assert save(peer(folder), 1, released=folder.take)


def test_a_machine_with_a_disk_of_its_own_is_told_the_way_out(folder, tmp_path, monkeypatch):
    monkeypatch.setattr("coxless.storage.disks.CACHED", 0)
    for path in (tmp_path / "absent", opened(tmp_path / "of an earlier job").path):
        with pytest.raises(CheckpointError, match=r"not the same folder on all machines.*s3://"):
            peer(folder, path).check_shared()


def test_a_disk_that_is_no_longer_mounted_is_no_damage(folder, save):
    save(folder, 1)
    name = folder.take().name
    shutil.rmtree(folder.path)
    with pytest.raises(FileNotFoundError):
        folder.open_part(name, BOTH, allocate)


def test_half_a_rescue_is_named_and_kept_and_resumes_with_the_other_half(tmp_path, save, caplog):
    save(opened(tmp_path / "a"), 7, [FIRST])
    save(opened(tmp_path / "b"), 7, [SECOND])
    folder = Folder(tmp_path / "a", "next")
    with pytest.raises(CheckpointError, match="it has only 1 of 2 ranks"):
        folder.take()
    assert "copy their folders into this one" in caplog.text
    save(folder, 1)
    shutil.copytree(tmp_path / "b", tmp_path / "a", dirs_exist_ok=True)
    assert resumed(tmp_path / "a") == (7, 7)


def test_half_a_record_in_the_first_write_is_no_start_from_step_0(folder, save):
    save(folder, 1, [FIRST])
    os.truncate(next(folder.path.rglob("part.json")), 50)
    assert save(folder, 1, [SECOND]) is None
    with pytest.raises(CheckpointError, match=r"it has only 1 of 2 ranks.* delete them"):
        Folder(folder.path, "next").take()


@pytest.mark.parametrize("at", [0, 30, 38, 4096, *range(-64, 0, 6)])
def test_a_damaged_part_is_not_committed(folder, save, caplog, at):
    save(folder, 1)
    (save(folder, 2) / "manifest.json").unlink()
    flip(slot_file(folder.path / named(2)[0], 1), at)
    assert resumed(folder.path) == (1, 1)
    assert "savepoint-000000002 is damaged" in caplog.text


def test_a_constant_infinity_on_more_machines_is_no_divergence(tmp_path, slot):
    folder = opened(tmp_path, keep=1)
    for ranks in (1, 2):
        export(folder, [slot(1, rank, {"m": torch.tensor(-math.inf)}) for rank in range(ranks)], each=1, step=ranks)
    assert names(tmp_path) == named(2)


def test_each_machine_exports_its_shards_from_slots_that_are_read_in_pieces(place, copy, slot):
    class Remote(Reader):
        def __init__(self, sealed):
            self.sealed = sealed
            super().__init__(1)

        def read(self, offset, length):
            assert length <= 4 << 20
            return memoryview(bytearray(self.sealed.read(offset, length)))

    whole = {key: torch.randn(2, 600_000) for key in "ab"}
    dtensor = {"shape": [2, 600_000], "stride": [600_000, 1], "mesh": [0, 1], "placements": [["Shard", 0]]}
    shards = [{key: each.chunk(2)[rank] for key, each in whole.items()} for rank in BOTH]
    slots = [Remote(slot(1, rank, shards[rank], dtensors=dict.fromkeys(whole, dtensor))) for rank in BOTH]
    export(opened(place), slots, each=1)
    model = copy() / named(1)[0] / "model"
    assert [each.split(".")[1] for each in names(model)] == ["metadata", "ranks0-0of2", "ranks1-1of2"]
    assert_same(loaded_by_dcp(model, whole), whole)


@pytest.mark.slow
def test_replicated_weights_are_not_downloaded_for_model_pt(s3, slot):
    state = {str(key): torch.randn(4) for key in range(10)}
    export(opened(locate(s3.url)), [slot(1, rank, state) for rank in BOTH], each=1)
    assert sum(each.startswith("GET") and ".slot" in each for each in s3.requests) == 2, "a header and an index"
    assert_same(torch.load(io.BytesIO(s3.get("savepoint-000000001/model.pt"))), state)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize(
    ("during", "step"), [("slot.*partNumber=2", 1), ("part.json", 1), ("model.pt", 2), ("manifest", 2)]
)
def test_a_kill_during_an_upload_leaves_the_old_or_the_new_checkpoint_and_no_debris(s3, save, slot, during, step):
    folder = opened(locate(s3.url))
    save(folder, 1)
    slots = [slot(1, 0, {"a": torch.ones(PART // 4)}), slot(1, 1, {"b": torch.tensor([2.0])})]
    writer = multiprocessing.get_context("fork").Process(target=export, args=(folder, slots), kwargs={"step": 2})
    with s3.hold(f"^PUT .*{during}") as met:
        writer.start()
        try:
            assert met.wait(100)
        finally:
            writer.kill()
            writer.join()
    assert resumed(folder.path) == (step, step)
    assert {key.partition("/")[0] for key in list(s3.keys())} == {".owner", *named(1, step)}
    assert not s3.uploads()


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "how"),
    [
        ("", 503),
        ("", 404),
        ("prefix=.*savepoint", 403),
        ("prefix=.*savepoint", 404),
        (r"\.json", 403),
        (r"\.json", 404),
        (r"\.slot", "reset"),
    ],
)
def test_an_outage_is_neither_damage_nor_an_empty_folder_and_shows_no_credential(s3, save, caplog, pattern, how):
    caplog.set_level(logging.DEBUG)
    folder = opened(locate(s3.url.replace("//", f"//{KEY}:{quote(SECRET, safe='')}@")))
    texts = [save(folder, 1)]
    found = folder.take()
    with s3.outage(pattern, how=how):
        for call in (
            lambda: folder.open_part(found.name, BOTH, allocate),
            lambda: save(folder, 2),
            lambda: newest(folder),
        ):
            with pytest.raises((OSError, CheckpointError)) as error:
                call()
            texts += traceback.format_exception(error.value)
    assert folder.take() == found
    save(folder, 2)
    assert resumed(folder.path) == (2, 2)
    assert not [
        each for each in (KEY, SECRET, quote(SECRET, safe=""), "is damaged") if each in "".join([*texts, caplog.text])
    ]


@pytest.mark.long
def test_a_listing_that_fails_with_not_found_does_not_begin_the_training_again(s3, save):
    save(opened(locate(s3.url)), 1)
    with s3.outage("prefix=job", how=404), pytest.raises(CheckpointError):
        Folder(locate(s3.url), "next").take()

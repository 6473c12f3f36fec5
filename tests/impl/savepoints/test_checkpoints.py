"""Committed savepoints on disk: what is resumed, what a kill leaves, what stays, and the weights for users."""

import errno
import itertools
import json
import math
import os
import pickletools
import resource
import shutil
import subprocess
import sys
import tempfile
import zipfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch
import xxhash
from torch import nn

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.slots import Sealed, tensor_of
from tests.impl.savepoints.handmade_slots import fill

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is .*unavailable or uninitialized")


class CancelledError(Exception):
    pass


def nothing():
    pass


@pytest.fixture(autouse=True)
def no_flushes(monkeypatch):
    """They take seconds on a busy disk. One test checks their order, and the long one makes real ones."""
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture
def slot():
    """`fill`, into a new file."""
    with ExitStack() as files:

        def make(*arguments, **options):
            return fill(files.enter_context(tempfile.TemporaryFile()).fileno(), *arguments, **options)

        yield make


@pytest.fixture
def folder(tmp_path):
    return opened(tmp_path / "checkpoints")


@pytest.fixture
def save(slot):
    """Write a checkpoint of 2 ranks, in which rank 1 has a weight with this value: the tick by default."""

    def write(folder, step, *, tick=None, value=None, progress=nothing, released=nothing):
        tick = step if tick is None else tick
        value = torch.tensor([tick if value is None else value], dtype=torch.float32)
        slots = [slot(tick + 1, 0, {"a": torch.ones(3)}), slot(tick + 1, 1, {"b": value})]
        return folder.write(Saved(tick + 1, tick, step, 2), slots, progress=progress, released=released)

    return write


def opened(path, run="run", **options):
    folder = Folder(path, run, **options)
    for descriptor in (folder.open(2) or (None, []))[1]:
        os.close(descriptor)
    return folder


def resumed(path):
    """The step and tick from which a new job continues, after checking rank 1's weight."""
    saved, descriptors = Folder(path, "next").open(2)
    slots = [Sealed(descriptor, saved.number) for descriptor in descriptors]
    assert tensor_of(slots, slots[1].index.tensors["/b"]).nan_to_num(saved.tick).tolist() == [saved.tick]
    for descriptor in descriptors:
        os.close(descriptor)
    return saved.step, saved.tick


def names(path):
    return sorted(each.name for each in path.iterdir() if each.name != ".owner")


def named(*steps):
    return [f"savepoint-{step:09d}" for step in steps]


def export(folder, slots, progress=nothing, released=nothing):
    return folder.write(Saved(1, 1, 1, len(slots)), slots, progress=progress, released=released)


def flip(path, at):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def assert_same(found, expected):
    assert list(found) == list(expected)
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0, equal_nan=True)


def loaded_by_dcp(path, like):
    import torch.distributed.checkpoint as dcp

    state = {key: torch.full_like(each, 9) for key, each in like.items()}
    dcp.load(state, checkpoint_id=path)
    return state


# Resuming


def test_a_new_folder_is_made_by_open_and_has_no_checkpoint(tmp_path):
    folder = Folder(tmp_path / "a" / "b", "run")
    assert not (tmp_path / "a").exists()
    assert folder.open(2) is None
    assert names(tmp_path / "a" / "b") == []


def test_the_rank_files_are_the_slots_and_the_manifest_describes_every_file(folder, slot):
    slots = [slot(7, rank, {"w": torch.randn(5)}) for rank in range(2)]
    path = folder.write(Saved(7, 40, 20, 2), slots, progress=nothing, released=nothing)
    assert path == folder.path / "savepoint-000000020"
    manifest = json.loads((path / "manifest.json").read_text())
    assert manifest.items() >= {"format": 1, "number": 7, "tick": 40, "step": 20, "ranks": 2}.items()
    assert manifest["files"] == {
        each.name: {"size": each.stat().st_size, "xxh3_64": xxhash.xxh3_64_hexdigest(each.read_bytes())}
        for each in path.iterdir()
        if each.name != "manifest.json"
    }
    saved, descriptors = Folder(folder.path, "next").open(2)
    assert saved == Saved(7, 40, 20, 2)
    for descriptor, original in zip(descriptors, slots, strict=True):
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.write(descriptor, b"x")
        with open(descriptor, "rb") as file:
            assert file.read() == os.pread(original.descriptor, original.size, 0)


DAMAGE = {
    "a flipped bit": lambda path: flip(path / "rank1.slot", 4096),
    "a short file": lambda path: os.truncate(path / "rank1.slot", 100),
    "a lost file": lambda path: (path / "rank1.slot").unlink(),
    "a lost manifest": lambda path: (path / "manifest.json").unlink(),
    "an empty manifest": lambda path: (path / "manifest.json").write_text(""),
    "a list as manifest": lambda path: (path / "manifest.json").write_text("[]"),
    "another tick": lambda path: edit(path / "manifest.json", '"tick": 2', '"tick": 3'),
    "other ranks": lambda path: edit(path / "manifest.json", '"ranks": 2', '"ranks": 3'),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_checkpoint_is_named_and_passed_over_and_alone_it_is_an_error(folder, save, caplog, damage):
    older, newest = save(folder, 1), save(folder, 2)
    DAMAGE[damage](newest)
    assert resumed(folder.path) == (1, 1)
    assert f"{newest} is damaged" in caplog.text
    shutil.rmtree(older)
    with pytest.raises(CheckpointError, match=r"can be read \(savepoint-000000002: .*delete them"):
        Folder(folder.path, "next").open(2)
    assert not [each for each in Path("/proc/self/fd").iterdir() if each.resolve().is_relative_to(newest)]


def test_no_training_is_lost_because_a_user_has_moved_the_weights_away(folder, save, caplog):
    (save(folder, 1) / "model.pt").unlink()
    assert resumed(folder.path) == (1, 1)
    assert "model.pt" in caplog.text


def test_a_job_with_other_ranks_is_refused_and_does_not_take_the_folder(folder, save):
    save(folder, 1)
    with pytest.raises(CheckpointError, match=r"number of ranks is 2, and this job has 3\. Use --ranks 2"):
        Folder(folder.path, "next").open(3)
    save(folder, 2)


def test_a_newer_format_is_refused_although_an_older_checkpoint_is_whole(folder, save):
    save(folder, 1)
    (save(folder, 2) / "manifest.json").write_text('{"format": 2}')
    with pytest.raises(CheckpointError, match=r"savepoint-000000002: it has format 2.*Upgrade coxless"):
        Folder(folder.path, "next").open(2)


def test_checkpoints_of_the_other_front_ends_are_refused_only_if_they_are_alone(folder, save):
    (folder.path / "position-000000005.pt").touch()
    with pytest.raises(CheckpointError, match=r"position-000000005\.pt.*another folder"):
        Folder(folder.path, "next").open(2)
    save(folder, 1)
    assert resumed(folder.path) == (1, 1)


def test_a_folder_that_cannot_be_written_is_refused_at_the_start(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with pytest.raises(CheckpointError, match=r"no checkpoint can be written to .*file: .*Give a folder"):
        Folder(tmp_path / "file", "run").open(2)

    def read_only(*_):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Path, "replace", read_only)
    with pytest.raises(CheckpointError, match="Read-only file system"):
        Folder(tmp_path / "folder", "run").open(2)
    assert names(tmp_path / "folder") == []


# Kills, errors and other jobs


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
        outcomes.append(resumed(copy) if before or any(copy.glob("*/manifest.json")) else Folder(copy, "next").open(2))
        save(opened(copy, keep=1), step, tick=30)
        assert names(copy) == named(step)
    assert [outcome for outcome, _ in itertools.groupby(outcomes)] == [before and (before, 10), (step, 20)]
    assert not caplog.text


def test_a_write_that_is_cancelled_at_any_call_cleans_up_and_releases_the_slots_once(folder, save):
    save(folder, 1)
    for last in itertools.count():
        calls, releases = itertools.count(), []

        def progress(calls=calls, last=last):
            if next(calls) == last:
                raise CancelledError

        try:
            save(folder, 2, progress=progress, released=lambda releases=releases: releases.append(1))
        except CancelledError:
            assert (names(folder.path), releases) == (named(1), [1])
        else:
            break
    assert next(calls) == last > 5, "no cancellation was swallowed"


def test_the_slots_are_released_before_any_flush_and_all_is_flushed_before_the_manifest(folder, slot, monkeypatch):
    sealed, events = slot(1, 0, {"w": torch.arange(4.0)}), []

    def released():
        events.append("released")
        os.pwrite(sealed.descriptor, bytes(sealed.size), 0)

    def fsync(descriptor):
        name = Path(os.readlink(f"/proc/self/fd/{descriptor}")).name
        events.append((name.partition("-")[0], any(folder.path.glob("*/manifest.json"))))

    monkeypatch.setattr(os, "fsync", fsync)
    path = export(folder, [sealed], lambda: events.append("progress"), released)
    before, after = events[: events.index("released")], events[events.index("released") + 1 :]
    assert set(before) == {"progress"}
    assert after[:4] == [("rank0.slot", False), ("model.pt", False), ("savepoint", False), "progress"]
    assert after[4:7] == [(".partial", False), ("savepoint", True), ("checkpoints", True)]
    assert_same(torch.load(path / "model.pt"), {"w": torch.arange(4.0)})


def test_a_large_tensor_is_written_with_progress_and_without_a_copy(folder, slot):
    size = 48 << 20
    sealed, written, private = slot(1, 0, {"w": torch.ones(size // 4)}), [], []

    def progress():
        written.append(sum(each.stat().st_size for each in folder.path.glob("*/*")))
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
            export(folder, slots)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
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
        export(folder, [sealed], lambda: fill(sealed.descriptor, 2, 0, {"w": torch.zeros(3)}))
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
    shutil.rmtree(diverged)
    assert (resumed(folder.path), finite.name) == ((1, 1), *named(1))


def test_a_constant_infinity_is_no_divergence(tmp_path, save):
    folder = opened(tmp_path, keep=1)
    for step, value in enumerate([-math.inf, -math.inf, math.nan]):
        save(folder, step, value=value)
    assert names(tmp_path) == named(1, 2)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64])
def test_the_manifest_counts_nans_and_infinities(folder, slot, dtype):
    largest = torch.finfo(dtype).max
    weight = torch.tensor([0, largest, -largest, math.inf, -math.inf, math.nan, -math.nan, math.nan], dtype=dtype)
    path = export(folder, [slot(1, 0, {"w": weight, "count": torch.tensor([-1])})])
    assert json.loads((path / "manifest.json").read_text()).items() >= {"nans": 3, "infinities": 2}.items()


# The weights for users


def network(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Conv2d(2, 3, 2), nn.BatchNorm2d(3), nn.Linear(40, 40), nn.Linear(40, 40))
    model[3].weight = model[2].weight
    model.register_buffer("mask", torch.tensor([True, False]))
    model.register_buffer("half_size", torch.randn(3).bfloat16())
    model.register_buffer("empty", torch.empty(0, 3))
    return model.to(memory_format=torch.channels_last)


def test_model_pt_is_the_state_dict_and_needs_only_torch(folder, slot):
    state = network().state_dict(keep_vars=True)
    owners = {key: 1 if key.endswith("bias") else 0 for key in state}
    path = export(folder, [slot(1, rank, state, owners=owners) for rank in range(2)])
    assert names(path) == ["manifest.json", "model.pt", "rank0.slot", "rank1.slot"]
    loaded, model = torch.load(path / "model.pt", weights_only=True), network(1)
    assert type(loaded) is dict
    model.load_state_dict(loaded)
    assert_same(model.state_dict(), state)
    with zipfile.ZipFile(path / "model.pt") as archive:
        pickled = archive.read("archive/data.pkl")
        stored = sum(each.file_size for each in archive.infolist() if "/data/" in each.filename)
    modules = {text.split()[0] for code, text, _ in pickletools.genops(pickled) if code.name == "GLOBAL"}
    assert modules <= {"torch", "torch._utils", "collections"}
    assert stored == sum(each.nbytes for each in set(state.values())), "no more than the weights, tied ones once"


def test_a_job_without_modules_has_no_weights(folder, slot):
    assert names(export(folder, [slot(1, 0, {})])) == ["manifest.json", "rank0.slot"]


def test_pipeline_stages_make_one_model(folder, slot):
    state = nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 4)).state_dict()
    stages = [{key: each for key, each in state.items() if key.startswith(stage)} for stage in "01"]
    path = export(folder, [slot(1, rank, stage) for rank, stage in enumerate(stages)])
    assert [each.name for each in path.glob("model*")] == ["model.pt"]
    assert_same(torch.load(path / "model.pt"), state)


def test_a_rank_has_its_own_weights_if_more_than_its_running_statistics_differ(folder, slot):
    models = [network() for _ in range(5)]
    models[2][1](torch.randn(2, 3, 2, 2))
    models[3][0].bias.data[-1] += 1
    models[4].empty = torch.empty(0, 4)
    path = export(folder, [slot(1, rank, model.state_dict()) for rank, model in enumerate(models)])
    files = {"model.pt": 0, "model-rank3.pt": 3, "model-rank4.pt": 4}
    assert {each.name for each in path.glob("model*")} == files.keys()
    for name, rank in files.items():
        assert_same(torch.load(path / name), models[rank].state_dict())


def sharded(slot, rank, local, whole, mesh, *placements, **plain):
    dtensor = {"shape": [*whole.shape], "stride": [*whole.stride()], "mesh": mesh, "placements": placements}
    return slot(1, rank, {"w": local, **plain}, dtensors={"w": dtensor})


def test_uneven_and_empty_shards_and_plain_tensors_load_as_whole_tensors(folder, slot):
    whole, plain = torch.randn(2, 5), {"count": torch.tensor(3), "empty": torch.empty(0)}
    parts = zip([3, 1, 0, 2], [*whole.chunk(4, 1), whole[:, :0]], strict=True)
    slots = {rank: sharded(slot, rank, part, whole, [3, 1, 0, 2], ["Shard", 1], **plain) for rank, part in parts}
    path = export(folder, [slots[rank] for rank in range(4)])
    assert [each.name for each in path.glob("model*")] == ["model"]
    assert_same(loaded_by_dcp(path / "model", {"w": whole, **plain}), {"w": whole, **plain})


def test_fsdp_divides_what_tensor_parallelism_left_it(folder, slot):
    """With 13 rows on 3 x 2 ranks, the placements read from left to right would give other sizes."""
    whole, mesh = torch.randn(13, 2), [[0, 1], [2, 3], [4, 5]]
    parts = [whole.chunk(2)[rank % 2].chunk(3)[rank // 2] for rank in range(6)]
    placements = ["_StridedShard", 0, 2], ["Shard", 0]
    path = export(folder, [sharded(slot, rank, part, whole, mesh, *placements) for rank, part in enumerate(parts)])
    assert_same(loaded_by_dcp(path / "model", {"w": whole}), {"w": whole})


def test_a_strided_shard_may_hold_several_parts_of_the_tensor(folder, slot):
    whole = torch.randn(3, 8)
    parts = [whole[:, [0, 1, 4, 5]], whole[:, [2, 3, 6, 7]]]
    path = export(folder, [sharded(slot, rank, parts[rank], whole, [0, 1], ["_StridedShard", 1, 2]) for rank in (0, 1)])
    assert_same(loaded_by_dcp(path / "model", {"w": whole}), {"w": whole})


def test_each_mesh_with_other_weights_has_one_folder(folder, slot):
    first, second = torch.randn(2, 4, 3)
    slots = [
        sharded(slot, rank, whole.chunk(2)[rank % 2], whole, [rank & ~1, rank | 1], ["Shard", 0])
        for rank, whole in enumerate([first, first, first, first, second, second])
    ]
    path = export(folder, slots)
    assert sorted(each.name for each in path.glob("model*")) == ["model", "model-rank4"]
    assert_same(loaded_by_dcp(path / "model", {"w": first}), {"w": first})
    assert_same(loaded_by_dcp(path / "model-rank4", {"w": second}), {"w": second})


@pytest.mark.parametrize(("placement", "reason"), [(["Partial", "sum"], "is Partial"), (["Shard", 0], "shape [4]")])
def test_a_dtensor_that_cannot_be_put_together_is_left_out_with_one_warning(folder, slot, caplog, placement, reason):
    from torch.distributed.checkpoint import FileSystemReader

    whole = torch.ones(4)
    slots = [sharded(slot, rank, whole, whole, [0, 1], placement, other=torch.ones(1)) for rank in range(2)]
    export(folder, slots)
    assert list(FileSystemReader(export(folder, slots) / "model").read_metadata().state_dict_metadata) == ["other"]
    assert caplog.text.count("lack 'w'") == caplog.text.count(reason) == 1


@pytest.mark.long
@pytest.mark.processes
def test_the_weights_of_real_dtensors_load_whole_and_into_another_sharding(tmp_path):
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    program = [sys.executable, "-m", "tests.impl.savepoints.handmade_slots", tmp_path]
    subprocess.run(program, cwd=Path(__file__).parents[3], check=True, timeout=200)
    layouts = sorted(tmp_path.glob("*.pt"))
    assert len(layouts) >= 6
    for layout in layouts:
        whole, path = torch.load(layout), layout.with_suffix("") / "savepoint-000000001"
        assert [each.name for each in path.glob("model*")] == ["model"]
        assert_same(loaded_by_dcp(path / "model", whole), whole)
        dcp_to_torch_save(path / "model", path / "converted.pt")
        assert_same(torch.load(path / "converted.pt"), whole)

"""The checkpoints of a folder share their frozen weights."""

import errno
import shutil

import pytest
import torch

from coxless.errors import CheckpointError
from coxless.savepoints.checkpoints import Folder, Saved
from coxless.savepoints.checkpoints.listing import entries
from coxless.savepoints.images import Held, Image
from coxless.storage import files
from tests.impl.savepoints.checkpoints.common import (
    FIRST,
    SECOND,
    allocate,
    assert_same,
    flip,
    folder_with,
    loaded_by_dcp,
    nothing,
    opened,
    peer,
)
from tests.impl.savepoints.checkpoints.test_machines import copy, place  # noqa: F401
from tests.impl.savepoints.with_base import slot_with_base, weights_of

# ruff: noqa: F811
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is .*unavailable or uninitialized")


@pytest.fixture(autouse=True)
def created(monkeypatch):
    """The files of bases that were begun. Tensors span several pieces."""
    names, create = [], files.Files.create

    def noting(self, name):
        names.extend([name] * (name.startswith("frozen/") and name.endswith(".distcp")))
        return create(self, name)

    monkeypatch.setattr(files.Files, "create", noting)
    monkeypatch.setattr(files, "PIECE_BYTES", 24 << 10)
    return names


def weights(step, seed=0):
    noise = torch.randn(201, 203, generator=torch.Generator().manual_seed(seed))
    return {"odd": noise.bfloat16(), "adapter": torch.tensor([step]), "transposed": noise.T, "gaps": noise[::2, ::3]}


def write(folder, step, seed=0, *, parts=(FIRST, SECOND), final=False, progress=nothing):
    slots = {ranks: [slot_with_base(step, ranks[0], weights(step, seed), final=final)] for ranks in (FIRST, SECOND)}
    held, own = Held(Saved(step, step, step, 2), slots), {each: slots[each] for each in parts}
    return folder.write_parts(held.saved, own, progress=progress, released=nothing, first_ranks=held.first_ranks())


def resume(folder, request=""):
    """Rank 1's weights, as a launcher reads them."""
    passed_over = {}
    while True:
        found = folder.take(passed_over, resume_from=request)
        try:
            (descriptor,) = folder.open_part(found.name, SECOND, allocate)
            return weights_of(
                Image.of_file(descriptor, found.saved.number, lambda base: folder.open_base(base, allocate, nothing))
            )
        except ValueError as error:
            passed_over[found.name] = str(error)


def bases(folder):
    return sorted(folder.path.glob("frozen/*.distcp"))


@pytest.mark.slow
def test_a_base_is_written_once_for_all_machines_steps_and_jobs_and_torch_reads_it(place, copy, created):
    folder = opened(place)
    assert (write(peer(folder), 1, parts=[SECOND]), created) == (None, [])
    write(folder, 1, parts=[FIRST])
    write(folder, 2)
    assert_same(resume(later := folder_with(place, "next", keep=1)), weights(2))
    write(later, 3)
    assert len(created) == 1
    size = sum(each.stat().st_size for each in copy().rglob("*") if each.is_file())
    assert size < 1.15 * sum(each.nbytes for each in weights(3).values())
    assert_same(loaded_by_dcp(copy() / "savepoint-000000003/model", weights(3)), weights(3))


def test_the_last_weights_of_a_training_stand_alone_also_if_another_job_commits_them(place, copy):
    write(opened(place), 1, final=True)
    for name in ("manifest.json", "model.pt"):
        files.remove(place / "savepoint-000000001" / name)
    opened(place)
    assert_same(torch.load(copy() / "savepoint-000000001/model.pt", weights_only=True), weights(1))


def test_a_base_stays_as_long_as_a_checkpoint_needs_it(folder):
    counts = [write(folder, step, seed=int(step > 2)) and len(bases(folder)) for step in range(1, 7)]
    assert counts == [1, 1, 2, 2, 1, 1]


def test_a_base_stays_while_another_machine_writes_its_first_checkpoint(folder):
    write(peer(folder), 1, progress=folder.prune_bases)
    assert_same(resume(Folder(folder.path, "next")), weights(1))


def test_the_bases_of_checkpoints_that_a_rollback_keeps_stay(folder):
    for step in (1, 2):
        write(folder, step, seed=step)
    assert_same(resume(later := folder_with(folder.path, "next", keep=1), "1"), weights(1, 1))
    write(later, 3, seed=3)
    assert_same(resume(Folder(folder.path, "last"), "2"), weights(2, 2))


def test_the_rescue_folders_of_two_machines_make_a_checkpoint(tmp_path):
    for part in (FIRST, SECOND):
        write(opened(tmp_path / str(part[0])), 1, parts=[part])
        shutil.copytree(tmp_path / str(part[0]), tmp_path / "both", dirs_exist_ok=True)
    assert_same(resume(Folder(tmp_path / "both", "next")), weights(1))


def test_on_a_full_disk_a_base_that_nothing_needs_goes_before_any_checkpoint(folder):
    write(folder, 1, seed=1)
    (stale,) = bases(folder)
    for step in (2, 3):
        write(folder, step)
    shutil.rmtree(folder.path / "savepoint-000000001")

    def progress():
        if stale.exists():
            raise OSError(errno.ENOSPC, "full")

    write(folder, 4, progress=progress)
    assert [(each.step, each.integrity) for each in entries(folder.path, verify=True)] == [
        (2, "ok"),
        (3, "ok"),
        (4, "ok"),
    ]


DAMAGE = {
    "a bit": lambda file: flip(file, 50_000),
    "cut": lambda file: file.write_bytes(file.read_bytes()[:-1]),
    "deleted": lambda file: file.unlink(),
    "its description": lambda file: flip(file.with_suffix(".json"), 37),
    "no description": lambda file: file.with_suffix(".json").unlink(),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_base_is_named_and_passed_over_until_a_write_repairs_it(folder, damage, caplog):
    write(folder, 2)
    (file,) = bases(folder)
    write(folder, 1, seed=1)
    DAMAGE[damage](file)
    assert entries(folder.path, verify=True)[-1].integrity.startswith(f"damaged: frozen/{file.stem}")
    assert_same(resume(later := Folder(folder.path, "next")), weights(1, 1))
    assert file.stem in caplog.text
    write(later, 3)
    assert [each.integrity for each in entries(folder.path, verify=True)] == ["ok"] * 3


def test_a_running_job_replaces_a_base_that_was_overwritten(place, created, caplog):
    write(folder := opened(place), 1)
    (place / created[0]).write_bytes((place / created[0]).read_bytes()[::-1])
    write(folder, 2)
    assert "are damaged, and are written again" in caplog.text
    assert_same(resume(Folder(place, "next")), weights(2))


def test_checkpoints_without_their_bases_are_refused_and_stay(folder, tmp_path):
    write(folder, 1)
    (folder.path / "frozen").rename(tmp_path / "away")
    with pytest.raises(CheckpointError, match=r"belongs beside the checkpoints, is missing.*Restore the files"):
        resume(Folder(folder.path, "next"))
    (tmp_path / "away").rename(folder.path / "frozen")
    assert_same(resume(Folder(folder.path, "next")), weights(1))

"""A folder holds the frozen weights of its checkpoints once."""

import shutil

import pytest
import torch

from coxless.errors import CheckpointError
from coxless.training import whole_weights
from coxless.training.restart import frozen
from coxless.training.restart.checkpoints import Checkpoints
from tests.impl.training.restart.test_checkpoints import flipped, joined

BASE = torch.arange(20_000.0)


@pytest.fixture(autouse=True)
def small_bases(monkeypatch):
    monkeypatch.setattr(frozen, "SMALLEST_BASE", BASE.nbytes)


def state_at(position, base=BASE):
    """`average` is frozen too, and changes in each step."""
    model = {"base": base, "tied": base, "head": torch.tensor([position]), "average": torch.full((9,), position / 2)}
    return {"position": position, "model": model, "trained": {"base": False, "head": True, "average": False}}


def copies_in(folder):
    return round(sum(each.stat().st_size for each in folder.rglob("*.pt")) / BASE.nbytes)


def write(folder, *positions, base=BASE):
    checkpoints = joined(folder, "job")
    for position in positions:
        checkpoints.write(state_at(position, base), {})
    checkpoints.lease.close()


def assert_has(folder, position, base=BASE):
    for weights in (Checkpoints(folder).furthest({}, below=position + 1)["model"], whole_weights(folder, position)):
        torch.testing.assert_close(weights, state_at(position, base)["model"], rtol=0, atol=0)
        assert weights["tied"].data_ptr() == weights["base"].data_ptr()


def test_the_base_is_written_once_also_after_a_restart_and_goes_with_its_last_checkpoint(tmp_path):
    write(tmp_path, 1, 2)
    (base,) = (tmp_path / "frozen").iterdir()
    inode = base.stat().st_ino
    write(tmp_path, 3)
    assert copies_in(tmp_path) == 1 and base.stat().st_ino == inode
    assert_has(tmp_path, 3)
    write(tmp_path, 4, base=-BASE)
    assert copies_in(tmp_path) == 2
    assert_has(tmp_path, 3)
    assert_has(tmp_path, 4, -BASE)
    write(tmp_path, 5, base=-BASE)
    assert copies_in(tmp_path) == 1 and not base.exists()


def test_a_small_model_and_a_rescued_state_are_whole_files_for_torch_load(tmp_path):
    write(tmp_path / "small", 1, base=BASE[:100].clone())
    Checkpoints(tmp_path / "rescue").write(state_at(1), {})
    for name, base in ("small", BASE[:100]), ("rescue", BASE):
        weights = torch.load(tmp_path / name / "position-000000001.pt")["model"]
        torch.testing.assert_close(weights, state_at(1, base)["model"])


def test_a_damaged_base_stops_a_resume_and_the_next_write_does_not_rely_on_it(tmp_path, caplog):
    write(tmp_path, 1)
    (base,) = (tmp_path / "frozen").iterdir()
    base.write_bytes(flipped(base.read_bytes(), BASE.nbytes // 2))
    with pytest.raises(CheckpointError, match=f"a tensor in frozen/{base.name} does not match its checksum"):
        Checkpoints(tmp_path).furthest({})
    write(tmp_path, 2)
    assert "are damaged, and are written again" in caplog.text
    assert_has(tmp_path, 2)


def test_no_base_is_pruned_while_a_checkpoint_cannot_tell_which_it_needs(tmp_path):
    write(tmp_path, 1)
    whole = (path := tmp_path / "position-000000001.pt").read_bytes()
    path.write_bytes(whole[:100])
    write(tmp_path, 2, base=BASE + 1)
    path.write_bytes(whole)
    (tmp_path / "position-000000002.pt").unlink()
    assert_has(tmp_path, 1)


def test_a_checkpoint_that_is_copied_without_its_base_names_it(tmp_path):
    write(tmp_path, 1)
    shutil.rmtree(tmp_path / "frozen")
    with pytest.raises(CheckpointError, match=r"frozen/[0-9a-f]{32}\.pt is missing"):
        whole_weights(tmp_path)


def test_a_checkpoint_whose_base_another_writer_has_pruned_replaces_nothing(tmp_path, monkeypatch):
    write(tmp_path, 1, 2, base=BASE[:100].clone())
    commit = Checkpoints._commit
    monkeypatch.setattr(Checkpoints, "_commit", lambda *given: (shutil.rmtree(tmp_path / "frozen"), commit(*given)))
    with pytest.raises(OSError, match="is gone"):
        write(tmp_path, 3)
    assert Checkpoints(tmp_path).positions() == [3, 2, 1]


@pytest.mark.slow
def test_a_bucket_holds_the_base_once_and_it_is_read_only_when_it_is_new(s3):
    checkpoints = joined(s3.url, "job")
    for position in (1, 2, 3):
        checkpoints.write(state_at(position), {})
    assert round(sum(len(s3.get(key)) for key in [*s3.keys()] if key.endswith(".pt")) / BASE.nbytes) == 1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(frozen, "verify", lambda _: pytest.fail("it is read again"))
        checkpoints.write(state_at(4), {})
    assert_has(s3.url, 4)

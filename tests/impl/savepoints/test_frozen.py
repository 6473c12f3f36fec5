"""Frozen weights are copied once, and are still saved right when they change."""

import os

import pytest
import torch
from torch import nn

from coxless.savepoints import frozen
from coxless.savepoints.launcher.drivers.memory import Memory
from coxless.savepoints.rank.client.writer import checksums
from coxless.savepoints.slots import Base
from tests.impl.savepoints.checkpoints.common import assert_same, flip, loaded_by_dcp
from tests.impl.savepoints.jobs import Job, unmodified

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is .*unavailable or uninitialized")


def real_job(test):
    return pytest.mark.processes(pytest.mark.usefixtures("quick_processes")(test))


def copies(job):
    return sum(line == "copies the base" for *_, line in job.lines)


def layers():
    torch.manual_seed(0)
    return nn.Sequential(nn.Sequential(*(nn.Linear(128, 128) for _ in range(8)))).state_dict()


CHANGES = {
    "data": lambda weight: weight.data[63, 63].add_(1),
    "numpy": lambda weight: weight.numpy().put(77, -0.0),
    "replaced": lambda weight: setattr(weight, "data", torch.ones(64, 64)),
    "layout": lambda weight: setattr(weight, "data", weight.data.T),
    "unfrozen": lambda weight: weight.requires_grad_(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_frozen_weight_that_changes_leaves_the_base_for_good(change, monkeypatch):
    monkeypatch.setattr(frozen, "SMALLEST_BASE", 1)
    weights, chooser = {name: nn.Parameter(torch.zeros(64, 64), name == "c") for name in "abc"}, frozen.Frozen()

    def base():
        return sorted(chooser.unchanged(weights, checksums({e: weights[e] for e in chooser.candidates(weights)})))

    assert base() == base() == ["a", "b"]
    CHANGES[change](weights["b"])
    assert base() == ["a"]
    weights["b"].requires_grad_(False)
    assert base() == base() == ["a"]


@pytest.mark.parametrize(("mib", "trained", "chosen"), [(31, 1, False), (32, 96, True), (32, 97, False)])
def test_few_frozen_weights_get_no_base(mib, trained, chosen):
    weights = {"a": torch.empty(mib << 18), "b": torch.empty(trained << 18, requires_grad=True)}
    assert bool(frozen.Frozen().candidates(weights)) == chosen


def test_a_base_counts_only_when_it_is_filled_and_is_freed_with_its_last_user():
    memory, base = Memory([]), Base("ab" * 16, 5)
    os.pwrite(memory.reserve_base(0, base).descriptor, b"to", 0)
    os.pwrite(memory.reserve_base(0, base).descriptor, b"whole", 0)
    memory.seal_base(0, base)
    assert memory.reserve_base(1, base) is None
    memory.reserve_base(0, None)
    assert memory.bases.get(base).mapped[:5] == b"whole"
    memory.reserve_base(1, None)
    assert memory.bases.get(base) is None


@pytest.mark.long
@real_job
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_a_base_is_copied_and_written_once_through_a_kill_and_a_new_launch(layout, tmp_path):
    folder = tmp_path / "checkpoints"
    options = {"every": 3, "checkpoint": folder, "LAYOUT": layout, "FAULTS": "kill:1:5,stop:0:10"}
    first = Job("adapter.py", 2, tmp_path, **options).run()
    written = {each: each.stat().st_mtime_ns for each in folder.glob("frozen/*.distcp")}
    assert_same(loaded_by_dcp(max(folder.glob("savepoint-*")) / "model", layers()), layers())
    second = Job("adapter.py", 2, tmp_path, **options).run()
    assert (second.code, second.results) == (0, unmodified("adapter.py", 2, LAYOUT=layout)), second.errors
    assert (copies(first), copies(second), len(written)) == (2, 0, 2)
    assert {each: each.stat().st_mtime_ns for each in folder.glob("frozen/*.distcp")} == written
    (folder / "frozen").rename(tmp_path / "away")
    last = folder / "savepoint-000000016"
    weights = loaded_by_dcp(last / "model", layers()) if layout == "fsdp" else torch.load(last / "model.pt")
    assert_same({key: weights[key] for key in layers()}, layers())


@pytest.mark.long
@real_job
def test_frozen_weights_that_change_come_back_also_after_a_kill_within_the_copy(tmp_path):
    job = Job("adapter.py", 2, tmp_path, every=3, CHANGE=1, FAULTS="kill:1:base1,kill:0:14").run()
    assert (job.code, job.results) == (0, unmodified("adapter.py", 2, CHANGE=1)), job.errors
    assert len(list(tmp_path.glob("struck-*"))) == 2
    assert job.told("savepoint_resumed", "position")[-1] == 12


@real_job
@pytest.mark.long
def test_an_earlier_training_comes_back_with_its_base(tmp_path):
    job = Job("adapter.py", 2, tmp_path, every=3, FOLDS=2, FAULTS="kill:0:108").run()
    assert (job.code, job.results, copies(job)) == (0, unmodified("adapter.py", 2, FOLDS=2), 4), job.errors


@real_job
@pytest.mark.long
def test_a_damaged_base_ends_a_launch_and_once_repaired_is_resharded(tmp_path, caplog):
    folder = tmp_path / "checkpoints"
    options = {"every": 3, "checkpoint": folder, "LAYOUT": "fsdp", "FAULTS": "stop:0:7"}
    Job("adapter.py", 2, tmp_path, **options).run()
    flip(file := min(folder.glob("frozen/*.distcp")), 5000)
    job = Job("adapter.py", 1, tmp_path, **options).run()
    assert (bool(job.code), job.results) == (True, {})
    assert f"{file.name} does not match its checksum" in caplog.text
    flip(file, 5000)
    file.with_suffix(".damaged").unlink()
    job = Job("adapter.py", 1, tmp_path, **options).run()
    assert (job.code, len(job.told("checkpoint_loaded", "position"))) == (0, 1), job.errors
    assert_same(loaded_by_dcp(folder / "savepoint-000000016/model", layers()), layers())

"""The starts of a job continue the same runs. The real libraries run offline."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from coxless.launcher.standby.hook import with_seeding
from coxless.savepoints import trackers

OFFLINE = {
    **dict.fromkeys(("MLFLOW_DISABLE_TELEMETRY", "DO_NOT_TRACK", "MLFLOW_ALLOW_FILE_STORE"), "true"),
    **{"MLFLOW_TRACKING_URI": "file:./mlruns", "WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"},
}
MLFLOW = """
import mlflow, sys
with mlflow.start_run() as run:
    assert mlflow.log_param("lr", sys.argv[1]) == sys.argv[1]
    mlflow.log_params({"decay": sys.argv[1]})
    data = mlflow.get_run(run.info.run_id).data
    print(run.info.run_id, data.params["lr"], data.tags.get("coxless.changed.decay"))
"""
WANDB = """
import wandb
with wandb.init(project="p", settings=wandb.Settings(x_disable_stats=True, x_disable_meta=True)) as run:
    print(run.id)
"""


@pytest.fixture
def start(monkeypatch):
    """Returns the `wandb.init` of a new process, which returns its arguments."""

    def start(seed):
        monkeypatch.setattr(sys, "meta_path", sys.meta_path[:])
        monkeypatch.setattr(trackers, "opened", [])
        monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=lambda **given: given))
        trackers.Trackers(seed).install()
        return sys.modules["wandb"].init

    return start


def test_each_run_keeps_its_id_also_if_a_named_one_is_skipped(start):
    init = start("job")
    first = [init(name=name)["id"] for name in ("fold 0", "fold 1", None, None)]
    init = start("job")
    assert [init(name=name)["id"] for name in ("fold 1", None, None)] == first[1:]
    assert len({*first, start("another job")()["id"]}) == 5


@pytest.mark.parametrize(
    "given", [{"id": "own"}, {"resume": "never"}, {"fork_from": "a"}, {"settings": {"run_id": "a"}}]
)
def test_the_choice_of_the_script_wins(start, given):
    assert start("job")(**given) == given


def printed(requirement, script, folder, *starts):
    """The library gets a folder of its own, since the Trainers of other tests would log to it."""
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", folder / "site", requirement], check=True)
    own = {"HOME": str(folder), "PYTHONPATH": str(folder / "site")}
    for seed, argument in starts:
        environment = with_seeding({**os.environ, **OFFLINE, **own, "COXLESS_SEED": seed}, folder)
        yield subprocess.check_output(
            [sys.executable, "-c", script, argument], env=environment, cwd=folder, text=True
        ).split()


@pytest.mark.processes
@pytest.mark.long
def test_mlflow_continues_its_run_after_an_edit(tmp_path):
    first, edited, other = printed("mlflow-skinny==3.19.0", MLFLOW, tmp_path, ("a", "1"), ("a", "2"), ("b", "1"))
    assert edited == [first[0], "1", "2"]
    assert other[0] != first[0]


@pytest.mark.processes
@pytest.mark.long
def test_wandb_keeps_its_id(tmp_path):
    first, again = printed("wandb==0.32.0", WANDB, tmp_path, ("a", ""), ("a", ""))
    assert first == again != []

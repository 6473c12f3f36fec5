"""The starts of a job continue the same runs. The real libraries run offline."""

import os
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coxless.launcher.standby.hook import with_seeding
from coxless.launcher.standby.seeding import seed_variable
from coxless.savepoints import trackers
from coxless.savepoints.seeding import seed_rank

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
def answer_as_for_a_resumed_run(run, record, original=wandb.Run._set_run_obj):
    for key in ("host", "lr", "decay"):
        record.config.update.add(key=key, value_json='{"value": "old"}')
    original(run, record)
wandb.Run._set_run_obj = answer_as_for_a_resumed_run
settings = wandb.Settings(x_disable_stats=True, x_disable_meta=True)
with wandb.init(project="p", config={"size": "given"}, settings=settings) as run:
    assert run.config.host == "old"
    wandb.config.update({"host": "new"})
    run.config.lr = "new"
    run.config.setdefaults({"decay": "new", "size": "default", "lr": "default"})
    print(run.id, *(run.config[key] for key in ("host", "lr", "decay", "size")))
"""


@pytest.fixture
def start(monkeypatch):
    """Returns the `wandb.init` of a new process, which returns its arguments."""

    def start(seed, init=lambda **given: given):
        monkeypatch.setattr("wrapt.importer._post_import_hooks", {})
        monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(init=init))
        trackers.Trackers(seed).install()
        return sys.modules["wandb"].init

    return start


def test_folds_whose_runs_have_one_name_keep_their_ids_if_the_finished_ones_are_skipped(start, monkeypatch):
    def ids(folds):
        init = start("job")
        return [init(name="sweep")["id"] for _fold in folds]

    monkeypatch.setenv("COXLESS_USES_SAVEPOINTS", "1")
    first = ids([0, 1, 2])
    assert len(set(first)) == 3 and ids([2]) == first[2:]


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


def test_all_later_starts_take_the_same_new_id_after_a_run_was_deleted(start):
    def init(**given):
        if given["id"] in deleted:
            raise OSError(f"run {given['id']} was previously created and deleted")
        return given["id"]

    deleted = []
    for _ in range(3):
        deleted.append(start("job", init)())
    assert start("job", init)() == start("job", init)() not in deleted


def test_a_run_that_cannot_be_continued_is_opened_as_the_script_asks(start, caplog):
    def init(**given):
        if "resume" in given:
            raise TimeoutError("no answer")
        return given

    assert start("job", init)(project="p") == {"project": "p"}
    assert "no answer" in caplog.text


def test_an_error_of_the_scripts_own_call_reaches_it_after_one_attempt(start):
    init = Mock(side_effect=PermissionError)
    with pytest.raises(PermissionError):
        start("job", init)(id="own")
    assert init.call_count == 1


def test_a_config_of_an_unknown_kind_neither_fails_nor_opens_a_second_run(start):
    init = Mock(return_value=SimpleNamespace(config=SimpleNamespace(setdefaults=None)))
    assert start("job", init)() is init.return_value
    assert init.call_count == 1


@pytest.mark.parametrize(("failing", "run"), [("search_runs", "new"), ("update_run", "new"), ("set_tag", "old")])
def test_no_request_that_coxless_adds_to_those_of_mlflow_fails_the_script(start, monkeypatch, failing, run):
    class Client:
        found = SimpleNamespace(info=SimpleNamespace(run_id="old"), data=SimpleNamespace(params={"lr": "1"}))
        search_runs, update_run, set_tag, get_run = Mock(return_value=[found]), Mock(), Mock(), str

        def create_run(self, experiment_id, tags=None):
            return "new"

        def log_param(self, run_id, key, value):
            assert run_id == "new" or value == "1"
            return value

    getattr(Client, failing).side_effect = ConnectionError
    monkeypatch.setitem(sys.modules, "mlflow.tracking.client", SimpleNamespace(MlflowClient=Client))
    start("job")
    assert (Client().create_run("0"), Client().log_param(run, "lr", "2")) == (run, "2")


def printed(requirement, script, folder, *starts):
    """The library gets a folder of its own, since the Trainers of other tests would log to it."""
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--target", folder / "site", requirement], check=True)
    own = {"HOME": str(folder), "PYTHONPATH": str(folder / "site")}
    for seed, argument in starts:
        environment = with_seeding({**os.environ, **OFFLINE, **own, **seed_variable(seed_rank, seed)}, folder)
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
def test_wandb_keeps_its_id_and_takes_the_config_of_this_start(tmp_path):
    first, again = printed("wandb==0.32.0", WANDB, tmp_path, ("a", ""), ("a", ""))
    assert first == again and first[1:] == ["new", "new", "new", "given"]

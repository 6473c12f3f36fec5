"""What each front end promises. The reference is the program without coxless."""

import os
from functools import cache, partial
from importlib import import_module

import pytest

from coxless_traces.testkit import CrewFailed, kill_at
from coxless_traces.testkit.crew import run_plain
from coxless_traces.testkit.faults import places

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback")]

PRELOAD = {
    "ddp": [],
    "fsdp2": [],
    # As in finetuning and lightning_scripts, whose import would cost each rank of the other programs seconds.
    "transformers_trainer": [
        "transformers.trainer",
        "transformers.models.gpt2.modeling_gpt2",
        "coxless.savepoints.trainers.transformers.trainer",
    ],
    "lightning_trainer": [
        "coxless.savepoints.trainers.lightning.trainer",
        "torch.distributed.optim",
        "torch.distributed.fsdp",
    ],
}
"""Each of these modules has `train(protected)`, with the places `step@N` after its N-th update, and `end@0`."""


def each_front_end(*, quick=()):
    """The cases that `quick` does not name are long."""
    cases = [pytest.param(each, marks=pytest.mark.quick if each in quick else pytest.mark.long) for each in PRELOAD]
    return pytest.mark.parametrize("program", cases)


def run(program, *, protected=True, error_at=None):
    """In a rank. Returns the program's result, and how often this rank was restarted."""
    if error_at is not None and os.environ["RANK"] == "1":
        places.setdefault(f"place.step@{error_at}", []).append(raise_once)
    train = import_module(f"tests.impl.savepoints.trainers.programs.{program}").train
    return train(protected), int(os.environ["TORCHELASTIC_RESTART_COUNT"])


def raise_once():
    if not os.path.exists("raised"):
        open("raised", "x").close()
        raise OSError("the disk hiccups")


@pytest.fixture(scope="module")
def undisturbed(coxless_processes, tmp_path_factory):
    @cache
    def results(program):
        plain, folder = partial(run, program, protected=False), tmp_path_factory.mktemp(program)
        return [
            each for each, _ in run_plain(coxless_processes, 2, plain, preload=PRELOAD[program], cwd=folder).results
        ]

    return results


@pytest.fixture
def job(crew, tmp_path, undisturbed):
    """Runs a program on two ranks, and compares its results. Returns the restarts, and the steps that were resumed."""

    def run_job(program, *faults, restart=True, **named):
        work = partial(run, program, **named)
        ended = crew(2, work, *faults, preload=PRELOAD[program], cwd=tmp_path, restart=restart)
        assert [result for result, _ in ended.results] == undisturbed(program)
        resumed = [each["position"] for each in ended.events if each["event"] == "savepoint_resumed"]
        return [restarts for _, restarts in ended.results], resumed, ended

    return run_job


# The gate kills the Trainers in test_transformers.py and test_lightning.py.
@each_front_end(quick=["ddp"])
def test_kills_change_no_bit(job, program):
    kills = kill_at("place.step@3", 1), kill_at("place.step@6", 0), kill_at("place.end@0", 1)
    restarts, resumed, _ = job(program, *kills)
    assert restarts == [3, 3]
    assert resumed[:2] == [2, 5] and resumed[2] >= 7, "each repeats one update at most"


@each_front_end()
def test_rare_savepoints_repeat_more_steps_and_change_no_bit(job, program, monkeypatch):
    monkeypatch.setenv("COXLESS_SAVEPOINT_EVERY", "5")
    _, (resumed,), _ = job(program, kill_at("place.step@8", 0))
    assert 5 <= resumed < 8


@each_front_end()
def test_an_error_that_passes_changes_no_bit(job, program):
    restarts, resumed, _ = job(program, error_at=6)
    assert (restarts, resumed) == ([1, 1], [5])


@each_front_end()
def test_a_job_goes_on_from_its_checkpoint(job, program, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path / "saved"))
    with pytest.raises(CrewFailed, match="no restart left"):
        job(program, kill_at("place.step@7", 1), restart=False)
    _, _, ended = job(program)
    assert [each["position"] for each in ended.events if each["event"] == "checkpoint_loaded"] == [6]

"""What each front end promises, with and without the decorator. The reference is the program without coxless."""

import os
from functools import cache, partial
from importlib import import_module

import pytest

import coxless
from coxless_traces.testkit import CrewFailed, fail_every_collective, kill_at
from coxless_traces.testkit.crew import run_plain
from coxless_traces.testkit.faults import places
from tests.project.tiers.older_torch.marks import needs_elastic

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


def each_front_end(*, quick=(), gate=(), decorated=(False, True)):
    """The cases that `quick` and `gate` do not name are long."""
    cases = [
        pytest.param(
            program,
            decorator,
            id=f"{program}-{'elastic' if decorator else 'plain'}",
            marks=[pytest.mark.long] * ((program, decorator) not in (*quick, *gate))
            + [pytest.mark.quick] * ((program, decorator) in quick)
            + [needs_elastic] * decorator,
        )
        for program in PRELOAD
        for decorator in decorated
    ]
    return pytest.mark.parametrize(("program", "decorator"), cases)


def run(program, *, protected=True, decorator=False, error_at=None):
    """In a rank. Returns the program's result, and how often this rank was restarted."""
    if error_at is not None and os.environ["RANK"] == "1":
        places.setdefault(f"place.step@{error_at}", []).append(raise_once)
    train = import_module(f"tests.impl.savepoints.trainers.programs.{program}").train
    result = (coxless.elastic(max_attempts=1000)(train) if decorator else train)(protected)
    return result, int(os.environ["TORCHELASTIC_RESTART_COUNT"])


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

    def run_job(program, decorator, *faults, restart=True, **named):
        work = partial(run, program, decorator=decorator, **named)
        ended = crew(2, work, *faults, preload=PRELOAD[program], cwd=tmp_path, restart=restart)
        assert [result for result, _ in ended.results] == undisturbed(program)
        resumed = [each["position"] for each in ended.events if each["event"] == "savepoint_resumed"]
        return [restarts for _, restarts in ended.results], resumed, ended

    return run_job


# The gate kills the Trainers in test_transformers.py and test_lightning.py.
@each_front_end(quick=[("ddp", False), ("ddp", True)])
def test_kills_change_no_bit_and_only_the_decorator_keeps_the_survivors_process(job, program, decorator):
    kills = kill_at("place.step@3", 1), kill_at("place.step@6", 0), kill_at("place.end@0", 1)
    restarts, resumed, _ = job(program, decorator, *kills)
    assert restarts == ([1, 2] if decorator else [3, 3])
    assert resumed[:2] == [2, 5] and resumed[2] >= 7, "each repeats one update at most"


@each_front_end()
def test_rare_savepoints_repeat_more_steps_and_change_no_bit(job, program, decorator, monkeypatch):
    monkeypatch.setenv("COXLESS_SAVEPOINT_EVERY", "5")
    _, (resumed,), _ = job(program, decorator, kill_at("place.step@8", 0))
    assert 5 <= resumed < 8


@each_front_end()
def test_an_error_that_passes_changes_no_bit_and_under_the_decorator_costs_no_process(job, program, decorator):
    restarts, resumed, _ = job(program, decorator, error_at=6)
    assert (restarts, resumed) == ([0, 0] if decorator else [1, 1], [5])


@pytest.mark.long
@needs_elastic
@each_front_end(gate=[("ddp", False)])
def test_a_job_goes_on_from_the_checkpoint_of_one_with_the_other_way_in(job, program, decorator, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_CHECKPOINT", str(tmp_path / "saved"))
    monkeypatch.setenv("COXLESS_MIN_RANKS", "2")
    with pytest.raises(CrewFailed, match="no restart left"):
        job(program, not decorator, kill_at("place.step@7", 1), restart=False)
    _, _, ended = job(program, decorator)
    assert [each["position"] for each in ended.events if each["event"] == "checkpoint_loaded"] == [6]


@each_front_end(decorated=[True])
def test_a_failure_of_each_collective_in_turn_changes_no_bit_and_costs_no_process(job, program, decorator):
    restarts, _, ended = job(program, decorator, fail_every_collective(positions=range(3, 9)))
    assert restarts == [0, 0]
    assert {each.position for each in ended.failed} == set(range(3, 9))
    assert {each.name for each in ended.failed} > {"vote"}

"""Each start of a job draws the same in its set-up, and no two jobs or ranks do."""

import json
import subprocess
import sys

import pytest
import torch

from coxless.launcher.records import Machine
from coxless.launcher.supervisor import Standby
from coxless.savepoints.launcher.lifecycle.planning import Fallback, Limits, plan
from coxless.savepoints.machine import Saved
from coxless.savepoints.records import Copy, Part, Past, Report
from tests.impl.savepoints.jobs import Job
from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401

LIMITS, SAVED = Limits(4, 4, 0, 0, 0), Saved(1, 1, 1, 4)


def reports(*words, **fields):
    new = [Report(Machine(str(n), 2 * n, 2), Past("job"), entropy=((0, word),)) for n, word in enumerate(words)]
    return [each._replace(rendezvous_port=9, **fields) for each in new]


def test_a_new_job_takes_the_entropy_of_its_first_machine():
    assert plan(reports("a", "b"), LIMITS, Fallback()).past.entropy == ((0, "a"),)


def test_ranks_that_run_before_the_first_plan_keep_their_entropy_and_their_processes():
    start = plan(reports("a", "b", unplanned=True), LIMITS, Fallback())
    assert (start.past.entropy, start.rendezvous_port) == (((0, "a"), (2, "b")), 0)


def test_a_replacement_of_the_first_machine_gets_the_entropy_of_the_job():
    past, (new, old) = plan(reports("a", "b"), LIMITS, Fallback()).past, reports("c", "b")
    assert plan([new, old._replace(past=past)], LIMITS, Fallback()).past.entropy == ((0, "a"),)


@pytest.mark.parametrize(
    ("stored", "entropy", "restarts"),
    [
        (((0, "a"),), ((0, "a"),), True),
        (((0, "a"), (2, "b")), ((0, "a"), (2, "b")), False),
        ((), ((0, "a"), (2, "b")), False),
    ],
)
def test_running_ranks_start_again_only_if_the_checkpoint_has_another_entropy(stored, entropy, restarts):
    parts = Part(0, 2), Part(2, 4)
    load = plan(reports("a", "b", unplanned=True), LIMITS, Fallback(SAVED, "name", parts, entropy=stored))
    start = plan(reports("a", "b", unplanned=True, past=load.past, copies=(Copy(SAVED, parts),)), LIMITS)
    assert (start.past.entropy, bool(start.rendezvous_port)) == (entropy, restarts)


@pytest.fixture
def run(tmp_path, monkeypatch, quick_processes):
    monkeypatch.setenv("PYTHONHASHSEED", "")  # so the ranks get another one, and are no forks

    def run(ranks=1, **options):
        job = Job("unseeded.py", ranks, tmp_path, every=1, **options).run()
        assert job.code == 0, job.errors
        return job

    return run


def drawn(job, rank=0):
    """What all starts that have trained agree on."""
    (line,) = {line for own, _, line in job.lines if own == rank and line.startswith("drawn ")}
    return json.loads(line.removeprefix("drawn "))


@pytest.mark.long
@pytest.mark.processes
def test_a_restart_and_a_rollback_draw_what_the_first_start_has_drawn(run, tmp_path):
    first = run(checkpoint=tmp_path / "c", FAULTS="kill:0:2")
    oldest = int(min((tmp_path / "c").glob("savepoint-*")).name.partition("-")[2])
    second = run(checkpoint=tmp_path / "c", STEPS=5, COXLESS_RESUME_FROM=oldest)
    assert len(first.told("rank_restarted")) == 1
    assert (drawn(second), second.steps()) == (drawn(first), list(range(oldest, 5)))


@pytest.mark.processes
@pytest.mark.long
def test_jobs_and_ranks_differ(run):
    one, other = run(2), run()
    assert [a == b for a, b in zip(drawn(one), drawn(one, 1), strict=True)] == [True, False, False, False, False]
    assert not set(drawn(one)) & set(drawn(other))


@pytest.mark.processes
@pytest.mark.long
def test_the_seeds_of_the_user_win(run):
    hashed, _, _, of_torch, _ = drawn(run(OWN_SEED=1, PYTHONHASHSEED=7))
    assert hashed == int(
        subprocess.check_output([sys.executable, "-c", "print(hash('label'))"], env={"PYTHONHASHSEED": "7"})
    )
    assert of_torch == torch.rand((), generator=torch.Generator().manual_seed(5)).item()


@pytest.mark.processes
@pytest.mark.long
def test_a_fork_of_the_standby_and_a_resume_of_the_rescue_folder_draw_the_same(run, tmp_path):
    first = Job(
        "unseeded.py", 1, tmp_path, every=1, standby=Standby(), STEPS=9, FAULTS="wait:0:1,kill:0:1,stop:0:3"
    ).run()
    assert first.told("rank_restarted", "detail") == ["from the standby"]
    assert not any("generator" in each for each in first.told("standby_ready", "detail"))
    second = run(checkpoint=first.supervisor.rescued, STEPS=12)
    assert (drawn(second), second.told("rank_restarted")) == (drawn(first), [])


@pytest.mark.processes
@pytest.mark.long
def test_a_rank_that_has_not_got_the_entropy_is_named(tmp_path, caplog):
    job = Job("unseeded.py", 1, tmp_path)
    job.supervisor.command.insert(0, "env")
    assert job.run().code == 0
    assert caplog.text.count("have not got the job's random seed") == 1


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.usefixtures("quick_processes")
def test_a_replacement_draws_the_same_and_does_not_roll_back_again(machines, tmp_path):  # noqa: F811
    flags = f"--nnodes 2 --savepoint-every 1 --heartbeat-timeout 4 --checkpoint {tmp_path}/c"
    start = machines.job("unseeded.py", flags, PYTHONHASHSEED="")
    machines.finish(start(0), start(1))
    oldest = int(min((tmp_path / "c").glob("savepoint-*")).name.partition("-")[2])
    flags += f" --run-id next --resume-from {oldest}"
    start = machines.job("unseeded.py", flags, PYTHONHASHSEED="", STEPS="9", FAULTS="lose:0:6")
    gone, survivor = start(0), start(1)
    gone.wait()
    machines.finish(survivor, start(0))
    first, second = survivor.told("job_starting", "position")
    assert (first, second >= 5) == (oldest, True)
    lines = {line for each in machines.launchers for line in each.output.splitlines() if "] drawn " in line}
    assert sorted(line[:8] for line in lines) == ["[rank 0]", "[rank 1]"]

"""Each kind of fault gives the unmodified script's result, or ends the job loudly with its state saved."""

import os
import shutil
from pathlib import Path

import pytest
import torch

from coxless.launcher.events import WARM
from coxless.launcher.supervisor import Standby
from tests.impl.savepoints.jobs import Job, real_jobs, unmodified

pytestmark = real_jobs


def survived(job, **variables):
    assert (job.code, job.results) == (0, unmodified("epochs.py", 2, **variables)), job.errors
    assert "Traceback" not in job.errors
    return job


def test_a_kill_repeats_the_steps_since_the_last_savepoint_and_says_how_many(tmp_path):
    job = survived(Job("epochs.py", 2, tmp_path, every=3, FAULTS="kill:1:8").run())
    assert job.steps(rank=1) == [*range(1, 9), *range(7, 16)]
    assert job.told("rank_failed", "rank", "position", "savepoint") == [(1, 8, 6)]
    assert job.told("savepoint_resumed", "position", "repeated") == [(6, 2)]
    assert job.supervisor.rescued is None
    assert not [each for each in Path("/proc/self/fd").iterdir() if "coxless-slot" in os.path.realpath(each)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("faults", "resumed"),
    [
        ("kill:0:1", [0]),
        ("kill:*:7", [6]),
        ("kill:1:writing2", [6]),
        ("kill:0:7,kill:1:resuming1", [6]),
        ("kill:0:evaluation1", [9]),
        ("kill:1:end", [15]),
        ("raise:1:7,exit:0:11", [6, 9]),
        ("term:1:7", [8]),
    ],
    ids=["before any", "all ranks", "in a savepoint", "in a resume", "in a tail", "at the end", "errors", "SIGTERM"],
)
def test_a_fault_at_any_place_changes_no_bit(faults, resumed, tmp_path):
    job = survived(Job("epochs.py", 2, tmp_path, every=3, FAULTS=faults).run())
    assert job.told("savepoint_resumed", "position") == resumed


@pytest.mark.long
def test_nor_does_a_killed_loader_worker(tmp_path):
    job = survived(Job("epochs.py", 2, tmp_path, every=2, WORKERS=1, FAULTS="worker:1:5").run(), WORKERS=1)
    assert ["DataLoader worker" in reason for reason in job.told("rank_failed", "reason")] == [True]


@pytest.mark.long_after_first
@pytest.mark.parametrize("fault", ["hang", "freeze"])
def test_a_rank_that_keeps_the_others_waiting_is_the_culprit(fault, tmp_path):
    job = survived(Job("epochs.py", 2, tmp_path, every=3, COXLESS_COLLECTIVE_TIMEOUT=4, FAULTS=f"{fault}:1:7").run())
    assert job.told("savepoint_resumed", "position") == [6]
    assert job.told("rank_failed", "rank") == [1], job.told("rank_failed", "reason")
    assert "in strike" in job.errors  # its stack


@pytest.mark.long
def test_a_single_process_that_hangs_is_restarted_after_the_stall_timeout(tmp_path):
    job = Job("layouts.py", 1, tmp_path, every=3, COXLESS_STALL_TIMEOUT=4, LAYOUT="single", FAULTS="hang:0:7").run()
    assert (job.code, job.results) == (0, unmodified("layouts.py", 1, LAYOUT="single")), job.errors
    assert job.told("savepoint_resumed", "position") == [6]


@pytest.mark.long
def test_the_standby_serves_each_restart(tmp_path):
    job = Job("epochs.py", 2, tmp_path, every=3, standby=Standby(), FAULTS="wait:*:4,kill:1:5,kill:0:10").run()
    assert survived(job).told("rank_restarted", "detail") == [WARM] * 4


@pytest.mark.long
def test_the_scripts_longer_timeout_wins(tmp_path):
    job = Job("epochs.py", 2, tmp_path, TIMEOUT=100, COXLESS_COLLECTIVE_TIMEOUT=0.5, FAULTS="linger:1:7").run()
    assert not survived(job).told("rank_failed", "rank")


@pytest.mark.long
def test_ranks_that_die_because_a_peer_did_use_up_no_restart(tmp_path, caplog):
    job = Job("epochs.py", 2, tmp_path, restarts=1, every=3, FAULTS="kill:0:4,kill:1:7,kill:0:10").run()
    assert (job.code, job.told("rank_failed", "rank")) == (1, [0, 1, 0])
    assert "rank 0 was ended by SIGKILL, and has no restart left" in caplog.text
    assert [each.name for each in job.supervisor.rescued.glob("savepoint-*")] == ["savepoint-000000009"]
    shutil.rmtree(job.supervisor.rescued.parent)


@pytest.mark.long
def test_an_error_that_comes_back_ends_the_job_with_one_traceback_and_the_state_saved(tmp_path, caplog):
    job = Job("epochs.py", 2, tmp_path, every=5, FAULTS="bug:1:8").run()
    assert (job.code, len(job.told("rank_failed", "rank"))) == (1, 2)
    assert job.errors.count("Traceback") == job.errors.count("ValueError: the batch is damaged") == 1
    assert "for the second time after step 8" in caplog.text
    mended = Job("epochs.py", 2, tmp_path, checkpoint=job.supervisor.rescued).run()
    assert survived(mended).steps() == list(range(9, 16))
    shutil.rmtree(job.supervisor.rescued.parent)


def test_sigterm_takes_a_savepoint_at_the_next_step_and_another_job_goes_on_from_there(tmp_path):
    folder = tmp_path / "checkpoints"
    job = Job("epochs.py", 2, tmp_path, every=1000, checkpoint=folder, FAULTS="stop:1:6").run()
    assert (job.code, job.supervisor.rescued) == (143, None), job.errors
    second = survived(Job("epochs.py", 2, tmp_path, checkpoint=folder, FAULTS="kill:0:12", every=1000).run())
    assert job.steps() + second.steps()[: 12 - len(job.steps())] == list(range(1, 13))
    assert second.told("savepoint_resumed", "position") == [len(job.steps())]
    weights = torch.load(folder / "savepoint-000000015" / "model.pt", weights_only=True)
    torch.testing.assert_close(weights, dict(torch.load(tmp_path / "final.pt")), rtol=0, atol=0)


def test_slots_that_do_not_fit_into_memory_are_files_and_the_user_is_told(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("coxless.savepoints.launcher.drivers.memory.room", lambda: 0)
    job = survived(Job("epochs.py", 2, tmp_path, every=3, FAULTS="kill:1:8").run())
    assert job.told("savepoint_resumed", "position") == [6]
    assert caplog.text.count("so they use files in") == 1


def test_a_wrong_argument_of_track_ends_the_job_with_one_traceback(tmp_path):
    script = tmp_path / "wrong.py"
    script.write_text("import coxless, torch\ncoxless.track(torch.nn.Linear(1, 1).parameters())")
    job = Job(script, 2, tmp_path).run()
    assert (job.code, len(job.told("rank_failed", "rank")), job.errors.count("Traceback")) == (1, 2, 1)
    assert "the module for its parameters()" in job.errors

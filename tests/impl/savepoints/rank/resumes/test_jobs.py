"""Folds, drills and set-ups that fail, with real processes."""

import ast
import re
import subprocess
import sys

import pytest

from tests.impl.savepoints.jobs import Job, real_jobs, unmodified

pytestmark = real_jobs


@pytest.mark.long
@pytest.mark.parametrize("form", ["", "skips"])
def test_folds_end_as_without_faults_and_no_finished_one_trains_again(tmp_path, form):
    job = Job("folds.py", 2, tmp_path, every=2, FORM=form, FAULTS="kill:0:11,kill:1:21").run()
    assert (job.code, job.results) == (0, unmodified("folds.py", 2)), job.errors
    assert [step for step in range(24) if job.steps().count(step) > 1 and step != 21] == [10, 11, 20]
    assert job.told("resume_checked", "position", "result") == [(10, "exact"), (20, "exact")]


@pytest.mark.long
def test_two_phases_with_one_wrapper_end_with_the_same_bits(tmp_path):
    job = Job("folds.py", 3, tmp_path, every=2, PHASES=1, FAULTS="kill:0:5,kill:2:7").run()
    assert (job.code, job.results) == (0, unmodified("folds.py", 3, PHASES=1)), job.errors
    assert job.told("savepoint_resumed", "position") == [5, 6]


@pytest.mark.long
def test_folds_resume_from_a_checkpoint_with_another_number_of_ranks(tmp_path):
    options = {"every": 2, "checkpoint": tmp_path / "checkpoints"}
    assert Job("folds.py", 2, tmp_path, restarts=0, FAULTS="kill:0:13", **options).run().code == 1
    job = Job("folds.py", 3, tmp_path, FAULTS=",kill:2:19", **options).run()
    assert job.code == 0 and min(job.steps()) == 12, job.errors
    found, expected = (ast.literal_eval(each[2 % len(each)][7:]) for each in (job.results, unmodified("folds.py", 2)))
    assert found[0] == expected[0] and found == pytest.approx(expected, rel=1e-4)
    assert job.told("resume_checked", "result") == ["unchecked", "exact"]


@pytest.mark.long
def test_a_drill_says_that_the_resume_is_exact_and_uses_up_no_restart(tmp_path, caplog):
    job = Job("folds.py", 2, tmp_path, restarts=0, GUARD="asks", COXLESS_DRILL=1).run()
    assert (job.code, job.results) == (0, unmodified("folds.py", 2)), job.errors
    assert job.told("rank_failed", "rank", "reason") == [(0, "was killed by --drill")]
    [(seconds, repeated)] = job.told("savepoint_resumed", "seconds", "repeated")
    assert job.told("drill", "result", "seconds", "repeated") == [("exact", seconds, repeated)]
    assert repeated == sum(job.steps().count(step) > 1 for step in range(24)) == 1
    assert re.fullmatch(r"drill: the resume is exact\. The kill has cost .* s and 1 repeated step", caplog.messages[-1])


@pytest.mark.long
@pytest.mark.parametrize(("guard", "error"), [("refuses", "FileExistsError"), ("exits", "SystemExit")])
def test_a_drill_finds_a_set_up_that_refuses_its_own_folder(tmp_path, caplog, guard, error):
    job = Job("folds.py", 1, tmp_path, GUARD=guard, COXLESS_DRILL=1).run()
    assert job.told("rank_failed", "position")[0] == job.steps()[-1] + 1
    assert job.code == 1 and job.supervisor.rescued is not None
    assert caplog.messages[-2].startswith("drill: failed")
    assert re.search(rf"second time .* {error} .* fails after a restart.*job_info\(\)", caplog.messages[-1])


@pytest.mark.long
def test_an_error_in_the_set_up_has_one_traceback(tmp_path):
    (tmp_path / "train.py").write_text("import coxless\nprint('call')\nimport absent\ncoxless.track()")
    command = [sys.executable, "-m", "coxless", "run", "--ranks", "2", "--backoff", "0", "train.py"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert ended.returncode == 1 and max(ended.stdout.count(f"{rank}] call") for rank in (0, 1)) == 2
    assert ended.stderr.count("Traceback (most recent call last)") == 1, ended.stderr
    assert (
        "No module named 'absent'" in ended.stderr.splitlines()[-1] and "restart" not in ended.stderr.splitlines()[-1]
    )

"""How a job with an elastic function ends under `coxless run`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.impl.training.elastic.driver.counter import STEPS, TOTAL

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback")]
SCRIPT = Path(__file__).with_name("counter.py")


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # for the rescue folder

    def run(case, *flags, code):
        line = [sys.executable, "-m", "coxless", "run", "--ranks", "2", *flags, str(SCRIPT), case]
        ended = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=200)
        assert ended.returncode == code, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr

    return run


def rescued(folder):
    (path,) = folder.rglob("position-*.pt")
    return torch.load(path)["model"]["weight"].item()


def result(folder):
    return float((folder / "result").read_text())


def test_an_error_of_the_script_ends_the_job_with_its_traceback_after_bounded_attempts(run, tmp_path):
    told = run("bug", "--restarts", "0", code=1)
    assert (tmp_path / "attempts").read_text() == "xxx"
    assert re.search(r"in a_bug_on_rank_1\n.*raise ZeroDivisionError", told)
    assert re.search(r"AttemptsFailedError: position 3: 3 attempts .* ZeroDivisionError: a bug of the script", told)
    assert not (tmp_path / "result").exists()
    assert rescued(tmp_path) == sum(range(36))


@pytest.mark.long
def test_restarts_do_not_let_the_others_finish_without_the_rank_that_has_the_bug(run, tmp_path):
    run("bug", "--restarts", "1", code=1)
    assert (tmp_path / "attempts").read_text() == "xxx" * 2
    assert not (tmp_path / "result").exists()


@pytest.mark.long
def test_an_error_that_passes_costs_one_attempt_and_the_model_admits_the_recording(run, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path / "recording"))
    assert "OSError: the disk hiccups" in run("passing error", "--restarts", "0", code=0)
    assert result(tmp_path) == TOTAL
    line = [sys.executable, "-m", "coxless", "validate", str(tmp_path / "recording")]
    validated = subprocess.run(line, capture_output=True, text=True, timeout=200)
    assert validated.returncode == 0, validated.stdout + validated.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    ("case", "error"),
    [("diverges", "DivergedError"), ("uneven", "the function has returned on rank 0, and the others")],
)
def test_ranks_that_do_different_things_fail_loudly(run, tmp_path, case, error):
    assert error in run(case, "--restarts", "0", code=1)
    assert not (tmp_path / "result").exists()


@pytest.mark.long
@pytest.mark.parametrize(("case", "earliest"), [("all killed", 3), ("terminated", 5)])
def test_a_job_whose_ranks_all_end_goes_on_from_its_checkpoint(run, tmp_path, case, earliest):
    run(case, "--restarts", "0", "--checkpoint", "saved", code=1)
    (tmp_path / "resumes").touch()
    run(case, "--checkpoint", "saved", code=0)
    steps = [int(step) for step in (tmp_path / "resumes").read_text().split()]
    assert steps[0] >= earliest and steps == list(range(steps[0], STEPS))
    assert result(tmp_path) == TOTAL
    assert torch.load(max((tmp_path / "saved").glob("position-*.pt")))["model"]["weight"].item() == TOTAL


@pytest.mark.long
def test_without_a_checkpoint_such_a_job_does_not_begin_again_unless_it_is_told_to(run, tmp_path):
    assert re.search(r"StateLostError: .*elastic\(start_over=True\)", run("all killed", "--restarts", "1", code=1))
    run("starts over", code=0)
    assert result(tmp_path) == TOTAL


@pytest.mark.long
def test_a_rank_that_dies_after_the_call_does_not_go_on_with_an_untrained_model(run, tmp_path):
    assert "Move that code into the function" in run("leaves its model", "--restarts", "1", code=1)
    assert rescued(tmp_path) == TOTAL


@pytest.mark.long
def test_exit_0_inside_of_the_function_ends_the_script_well(run, tmp_path):
    run("exits", "--restarts", "0", code=0)
    assert result(tmp_path) == TOTAL and not (tmp_path / "went on").exists()


@pytest.mark.long
def test_a_rank_that_dies_after_the_last_statement_of_its_script_misses_nothing(run, tmp_path):
    assert "rank 0 restarted" in run("ends with the call", code=0)
    assert result(tmp_path) == TOTAL

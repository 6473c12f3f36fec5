"""How a job with an elastic function ends: under `coxless run`, under another launcher, and under none."""

import os
import re
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from coxless.stores.server import start_server
from tests.impl.savepoints.decorator.counter import STEPS, TOTAL
from tests.project.tiers.polling import until

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback", "quick_processes")]
SCRIPT = Path(__file__).with_name("counter.py")


@pytest.fixture
def python(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))  # for the rescue folder

    def run(*words, code, **variables):
        line = [sys.executable, *map(str, words)]
        ended = subprocess.run(
            line, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True, timeout=200
        )
        assert ended.returncode == code, ended.stdout + ended.stderr
        return ended.stdout + ended.stderr

    return run


@pytest.fixture
def run(python):
    return lambda case, *flags, **named: python("-m", "coxless", "run", "--ranks", 2, *flags, SCRIPT, case, **named)


def saved(folder):
    """The weight in each checkpoint below the folder, the oldest first."""
    return [torch.load(each)["weight"].item() for each in sorted(folder.rglob("savepoint-*/model.pt"))]


def result(folder):
    return float((folder / "result").read_text())


def steps_in(output, prefix=r"\[rank 0\] "):
    return list(map(int, re.findall(rf"^{prefix}step (\d+)", output, re.MULTILINE)))


@pytest.mark.long
@pytest.mark.parametrize("fault", ["raise", "kill"])
def test_after_a_fault_the_ranks_wait_for_a_store_that_is_away_and_use_no_attempt(run, tmp_path, fault):
    with start_server() as server, ThreadPoolExecutor() as pool:
        job = pool.submit(run, "outage", "--store", server.address, code=0, STORE_PID=str(server.pid), FAULT=fault)
        until((tmp_path / "struck").exists, seconds=100)
        time.sleep(10)  # longer than a restart and the collective timeout
        server.kill()
        server.start()
        told = job.result()
    assert (result(tmp_path), re.findall(r"after step \d+, rank (\d)", told)) == (TOTAL, ["1"])


@pytest.mark.long
def test_an_error_of_the_script_ends_the_job_with_its_traceback_after_bounded_attempts(run, tmp_path):
    told = run("bug", code=1)
    assert (tmp_path / "attempts").read_text() == "xxx"
    assert re.search(r"in a_bug_on_rank_1\n.*raise ZeroDivisionError", told)
    assert re.search(r"AttemptsFailedError: .* attempt 3 after step 3, rank 1 has raised ZeroDivisionError", told)
    assert not re.search(r"rank \d restarted", told) and not (tmp_path / "result").exists()
    assert saved(tmp_path) == [sum(range(36))]


@pytest.mark.long
def test_an_error_that_passes_needs_no_restart_and_the_model_admits_the_recording(run, python, tmp_path):
    told = run("passing error", "--restarts", 0, code=0, COXLESS_TRACE=str(tmp_path / "recording"))
    assert "OSError: the disk hiccups" in told and result(tmp_path) == TOTAL
    python("-m", "coxless", "validate", tmp_path / "recording", code=0)


@pytest.mark.long
def test_a_rank_that_hangs_is_restarted_and_not_the_healthy_one(run, tmp_path):
    told = run("hang", code=0)
    assert re.findall(r"rank (\d) restarted", told) == ["1"] and "in a_hang_once" in told
    assert result(tmp_path) == TOTAL


@pytest.mark.long
def test_a_rank_without_a_restart_is_left_out_and_the_exit_code_tells(run, tmp_path):
    told = run("told", "--restarts", 0, code=1, STRIKE="kill:0:5")
    assert "the training goes on with 1 of 2 ranks" in told and "[rank 1] step 7 of 1" in told
    assert result(tmp_path) == TOTAL


@pytest.mark.long
def test_replicas_that_differ_end_the_job(run, tmp_path):
    assert "DivergedError" in run("diverges", code=1)
    assert not (tmp_path / "result").exists()


@pytest.mark.long
@pytest.mark.parametrize(("strike", "code", "earliest"), [("lose:0:6", -signal.SIGKILL, 4), ("kill:1:6", 1, 6)])
def test_a_job_goes_on_from_the_checkpoints_that_the_decorator_asks_for(run, tmp_path, strike, code, earliest):
    run("saves", "--restarts", 0, "--min-ranks", 2, code=code, STRIKE=strike)
    steps = steps_in(run("saves", code=0))
    assert steps[0] >= earliest and steps == list(range(steps[0], STEPS))
    assert result(tmp_path) == TOTAL
    assert (len(weights := saved(tmp_path / "saved")), weights[-1]) == (2, TOTAL)


@pytest.mark.long
def test_with_the_flag_for_savepoints_a_folder_of_the_decorator_is_not_silently_left_empty(run):
    assert "give --checkpoint" in run("saves", "--savepoints", code=1)


@pytest.mark.long
def test_exit_0_inside_of_the_function_ends_the_script_well(run, tmp_path):
    run("exits", "--restarts", 0, code=0)
    assert result(tmp_path) == TOTAL and not (tmp_path / "went on").exists()


@pytest.mark.long_after_first
@pytest.mark.parametrize(
    ("strike", "code", "earliest"),
    [("kill:0:6", -signal.SIGKILL, 4), ("term:0:5", -signal.SIGTERM, 6), ("raise:0:6", 1, 6)],
)
def test_without_a_launcher_it_goes_on_from_its_checkpoint(python, tmp_path, strike, code, earliest):
    python(SCRIPT, "saves", code=code, STRIKE=strike)
    steps = steps_in(python(SCRIPT, "saves", code=0), "")
    assert steps[0] >= earliest and steps == list(range(steps[0], STEPS))
    assert result(tmp_path) == TOTAL


@pytest.mark.long
def test_a_rank_that_another_launcher_restarts_gets_its_savepoint_from_the_next_one(tmp_path):
    def start(rank):
        variables = {"RANK": str(rank), "WORLD_SIZE": "2", "COXLESS_STORE": server.address, "STRIKE": "kill:1:5"}
        variables |= {"COXLESS_HEARTBEAT_TIMEOUT": "4", "COXLESS_SAVEPOINT_EVERY": "1", "SLOW": "1"}
        line = [sys.executable, str(SCRIPT), "told"]
        started.append(
            subprocess.Popen(line, cwd=tmp_path, env=os.environ | variables, stdout=subprocess.PIPE, text=True)
        )
        return started[-1]

    started = []
    with start_server() as server:
        try:
            survivor, killed = start(0), start(1)
            assert killed.wait(150) == -signal.SIGKILL
            outputs = [each.communicate(timeout=150)[0] for each in (start(1), survivor)]
        finally:
            for each in started:
                each.kill()
    assert all(each.endswith(f"result {TOTAL}\n") for each in outputs)
    assert steps_in(outputs[0], "")[0] >= 3

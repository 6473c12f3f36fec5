"""Checkpoints that release 10de6915 has written under `@coxless.elastic`, and the same script without that line."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from coxless.errors import StateMismatchError
from coxless.savepoints.rank.extensions.sites import Site
from coxless.savepoints.rank.resumes.decorated import DecoratedJob
from tests.releases import unpack

DATA = Path(__file__).parent / "decorated"
LAST_STEPS = ["2.1.second"] * 3
"""What the checkpoints of two ranks lack."""


def results(text):
    return {place: ast.literal_eval(each) for place, each in re.findall(r"result (\d \d) (\[.*\])", text)}


@pytest.fixture
def resumed(tmp_path, quick_processes):
    """Returns the ended launcher, the steps of rank 0, and the results that the release got without a fault."""

    def run(form, ranks=2, **variables):
        if not (tmp_path / "saved").exists():
            unpack(DATA / f"{form}.tar.xz", tmp_path)
        script = re.sub(r"@coxless.elastic\(.*?\)\n", "", (DATA / "train.py.txt").read_text(), flags=re.DOTALL)
        (tmp_path / "train.py").write_text(script.replace(" and next(UPDATES)", ""))  # no savepoint holds an iterator
        flags = [f"--ranks={ranks}", "--restarts=0", "--checkpoint=saved", "--no-standby"]
        done = subprocess.run(
            [sys.executable, "-m", "coxless", "run", *flags, "train.py"],
            env=os.environ | {"FORM": form, "OMP_NUM_THREADS": "1", **variables},
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        steps = re.findall(r"^(?:\[rank 0\] )?step (.*)", done.stdout, re.MULTILINE)
        expected = results((tmp_path / "results.txt").read_text())
        return done, steps, {place: pytest.approx(each, abs=1e-12) for place, each in expected.items()}  # another CPU

    return run


@pytest.mark.processes
@pytest.mark.parametrize("form", ["single", pytest.param("model", marks=pytest.mark.long)])
def test_a_job_makes_only_the_remaining_steps_and_ends_as_without_a_fault(resumed, form):
    done, steps, expected = resumed(form)
    assert (done.returncode, steps) == (0, LAST_STEPS), done.stderr
    assert results(done.stdout) == expected


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize(("form", "ranks", "finished", "left"), [("chain", 2, 32, 3), ("chain-alone", 1, 64, 7)])
def test_calls_of_which_only_the_result_was_kept_train_again_with_a_warning(resumed, form, ranks, finished, left):
    done, steps, expected = resumed(form, ranks)
    assert (done.returncode, steps[finished:]) == (0, ["2.1.second"] * left), done.stderr
    assert results(done.stdout) == expected
    assert done.stderr.count("So it trains again") == 1


@pytest.mark.processes
@pytest.mark.long
def test_the_script_may_skip_those_calls(resumed):
    done, steps, expected = resumed("sweep", SKIPS="01")
    assert (done.returncode, steps) == (0, LAST_STEPS), done.stderr
    assert [results(done.stdout)[f"2 {rank}"] for rank in (0, 1)] == [expected["2 0"], expected["2 1"]]


@pytest.mark.processes
@pytest.mark.long
def test_a_checkpoint_that_does_not_tell_its_training_asks_for_the_number_of_finished_ones(resumed):
    done, steps, _ = resumed("phases-alone", 1)
    assert (done.returncode, [each for each in steps if not each.startswith("0.")]) == (1, [])
    assert "Set COXLESS_FINISHED_TRAININGS to the number" in done.stderr
    done, steps, expected = resumed("phases-alone", 1, COXLESS_FINISHED_TRAININGS="4")
    assert (done.returncode, steps[4 * 32 :][:8]) == (0, ["2.1.second"] * 7 + ["2.0.first"]), done.stderr
    assert results(done.stdout) == expected


@pytest.mark.parametrize(("told", "again"), [("0", 0), (" 3 ", 3)])
def test_so_many_trainings_run_again_as_the_user_tells(monkeypatch, told, again):
    saved = [Site(f"phase={phase}", [("train", "a 1")], 2, phase).address for phase in (0, 1)]
    job, site = DecoratedJob(2, [], saved), Site("phase=0", [("<module>", "b 1"), ("train", "a 1")])
    with pytest.raises(StateMismatchError, match=r"after 2 finished calls.* Set COXLESS_FINISHED_TRAININGS"):
        job.has_finished(site)
    monkeypatch.setenv("COXLESS_FINISHED_TRAININGS", "-1")
    with pytest.raises(ValueError, match="'-1' is not a number of trainings"):
        job.has_finished(site)
    monkeypatch.setenv("COXLESS_FINISHED_TRAININGS", told)
    assert [job.has_finished(site) for _ in range(5)] == [True] * again + [False] * (5 - again)


def test_the_decorator_names_the_way_out():
    with pytest.raises(ImportError, match=r"remove that line and start with 'coxless run --savepoints'.*DataParallel"):
        from coxless import elastic  # noqa: F401

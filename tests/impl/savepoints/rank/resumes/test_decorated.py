"""Checkpoints that release 10de6915 has written under `@coxless.elastic`, and the same script without that line."""

import ast
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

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
        unpack(DATA / f"{form}.tar.xz", tmp_path)
        script = re.sub(r"@coxless.elastic\(.*?\)\n", "", (DATA / "train.py.txt").read_text(), flags=re.DOTALL)
        (tmp_path / "train.py").write_text(script)
        flags = [f"--ranks={ranks}", "--restarts=0", "--checkpoint=saved", "--no-standby", "--exact"]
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
def test_a_checkpoint_that_does_not_tell_its_training_is_refused(resumed):
    done, steps, _ = resumed("phases-alone", 1)
    assert (done.returncode, [each for each in steps if not each.startswith("0.")]) == (1, [])
    assert "Finish the job with the release of coxless that wrote it" in done.stderr


def test_the_decorator_names_the_way_out():
    with pytest.raises(ImportError, match=r"remove that line and start with 'coxless run --savepoints'.*DataParallel"):
        from coxless import elastic  # noqa: F401

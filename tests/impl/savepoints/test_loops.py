"""Loops, loaders and loop variables resume in real processes, and at module level too."""

import subprocess
import sys

import pytest

from tests.impl.savepoints.jobs import SCRIPTS, Job, real_jobs, unmodified
from tests.impl.savepoints.rank.tracked import shapes

pytestmark = real_jobs


@pytest.mark.long
@pytest.mark.parametrize(
    ("every", "faults"), [(2, "kill:0:17"), (1, "kill:0:1,kill:0:3,kill:0:tail2,kill:0:16,kill:0:end")]
)
def test_the_variables_of_a_script_at_module_level_are_carried(every, faults, tmp_path):
    job = Job("top_level.py", 1, tmp_path, every=every, FAULTS=faults).run()
    assert (job.code, job.results, job.errors) == (0, unmodified("top_level.py", 1), "")
    assert [each > 0 for each in job.told("savepoint_resumed", "position")] == [True] * len(faults.split(","))


@pytest.mark.long
@pytest.mark.parametrize("shape", [each.__name__ for each in shapes.SHAPES[::4]])  # test_shapes.py has all
def test_kills_in_a_loop_of_any_shape_change_no_bit(shape, tmp_path):
    every = 1 if shape == "loader_behind_islice" else 2  # it has a boundary only between its two epochs
    job = Job("shapes.py", 1, tmp_path, every=every, restarts=100, SHAPE=shape, STRIDE=4).run()
    assert (job.code, job.results) == (0, unmodified("shapes.py", 1, SHAPE=shape)), job.errors
    assert max(job.told("savepoint_resumed", "position")) > 0


@pytest.mark.long
@pytest.mark.parametrize("faults", ["kill:0:7,kill:0:17", "kill:0:1,kill:0:5,kill:0:end"])
def test_writes_in_place_that_leave_no_trace_are_carried(faults, tmp_path):
    job = Job("in_place.py", 1, tmp_path, every=1, FAULTS=faults).run()
    assert (job.code, job.results) == (0, unmodified("in_place.py", 1)), job.errors
    assert "cannot carry" not in job.errors and "not there" not in job.errors
    assert [each > 0 for each in job.told("savepoint_resumed", "position")] == [True] * len(faults.split(","))
    assert max(job.told("savepoint_committed", "size")) < 4 << 20  # the data is not among them


@pytest.mark.long
def test_without_our_launcher_the_script_trains_as_before_and_says_once_that_it_is_not_protected():
    done = subprocess.run([sys.executable, SCRIPTS / "top_level.py"], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == unmodified("top_level.py", 1)[0]
    assert ["not protected" in line and "coxless run" in line for line in done.stderr.splitlines()] == [True]


@pytest.mark.long
@pytest.mark.parametrize("keeps", ["persistent workers", "a generator of its own", "nothing"])
def test_an_evaluation_loader_with_lasting_state_is_refused_and_resumes_once_it_is_tracked(keeps, tmp_path, caplog):
    untracked, is_refused = Job("evaluation.py", 1, tmp_path, KEEPS=keeps).run(), keeps != "nothing"
    assert (untracked.code, untracked.errors) == (int(is_refused), "")
    assert (f"with {keeps} is not tracked" in caplog.text) == is_refused
    job = Job("evaluation.py", 1, tmp_path, every=1, KEEPS=keeps, TRACKED=1, FAULTS="kill:0:4,kill:0:10").run()
    assert (job.code, job.results, job.errors) == (0, unmodified("evaluation.py", 1, KEEPS=keeps), "")
    assert job.told("savepoint_resumed", "position") == [4, 10]


def test_a_script_whose_tracked_optimizer_never_steps_is_told_after_a_few_epochs(tmp_path, caplog):
    job = Job("evaluation.py", 1, tmp_path, checkpoint=tmp_path / "saved", KEEPS="nothing", NO_STEP=1).run()
    assert "nothing is saved" in caplog.text
    assert job.errors.count("No tracked optimizer has stepped in 3 iterations") == 1

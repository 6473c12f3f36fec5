"""The packages of savepoints have moved, and checkpoints have their released names."""

import pytest

from coxless.savepoints.inferred_state.variables import decoding
from coxless.savepoints.rank.resumes.job import JobInfo
from coxless.savepoints.trainers import exported


@pytest.mark.parametrize("find", [decoding._class, exported._class_of])
def test_a_checkpoint_that_names_a_class_of_a_moved_module_finds_it(find):
    assert find("coxless.tracking.resumes.job", "JobInfo") is JobInfo

"""Modules have moved, and stored files have their released names."""

import importlib
import pickle
import sys
from unittest.mock import patch

import pytest

from coxless.savepoints.inferred_state.variables import decoding
from coxless.savepoints.rank.resumes.job import JobInfo
from coxless.savepoints.trainers import exported
from tests.project.docs.test_code_blocks import blocks

OF_0_7_0 = b"\x80\x02ccoxless.tracking.resumes.job\nJobInfo\nq\x00X\x03\x00\x00\x00jobq\x01\x88\x89\x87q\x02\x81q\x03."


@pytest.mark.parametrize("find", [decoding._class, exported._class_of])
def test_a_checkpoint_that_names_a_class_of_a_moved_module_finds_it(find):
    assert find("coxless.tracking.resumes.job", "JobInfo") is JobInfo


def test_a_scripts_own_pickle_loads_as_the_upgrade_page_says():
    (recipe,) = (block.code for block in blocks() if block.reason == "tests/releases/test_moved_modules.py")
    names = {"sys": sys, "importlib": importlib, "pickle": pickle, "stored": OF_0_7_0}
    with patch.dict(sys.modules):
        exec(recipe, names)
    assert type(names["job"]) is JobInfo and names["job"] == ("job", True, False)

"""Gives each test a tier, and selects by `--tier` and `--area`."""

import re
from typing import NamedTuple

import pytest

from tests.project.tiers.campaigns import PARTS, ROOT, area_of

QUICK, GATE, LONG = "quick", "gate", "long"
"""`make test`, the rest of `.ci/run`, and the campaigns."""
NEED_FULL_INSTALL = (
    "tests/impl/savepoints/trainers/test_accelerate.py",
    "tests/impl/savepoints/trainers/test_lightning.py",
    "tests/impl/savepoints/trainers/test_transformers.py",
    "tests/impl/launcher/cluster/test_kubernetes.py",
    "tests/impl/savepoints/stacks",
    "tests/impl/savepoints/rank/loading/test_resuming.py",
    "tests/impl/savepoints/rank/loading/test_streams.py",
    "tests/impl/savepoints/rank/resumes/test_set_up.py",
    "tests/impl/savepoints/rank/tracked/test_loaders.py",
    "tests/impl/training/loops/test_stateful_loader.py",
    "tests/project/faults/test_sampling.py",
)
"""These import packages that `make test` does not install. It does not collect them, and none of them is quick."""


class Case(NamedTuple):
    nodeid: str
    tier: str
    costly: bool
    """Whether it is marked `slow` or `processes`."""


_NOT_COLLECTED = {ROOT / path for path in NEED_FULL_INSTALL}
_ALL_LATER = re.compile(r"^pytestmark = (\[[^]]*)?pytest\.mark\.(slow|processes|long)\b", re.MULTILINE)
_CASES = pytest.StashKey[list[Case]]()


def pytest_addoption(parser):
    parser.addoption("--tier", choices=(QUICK, GATE, LONG), help="only the tests of this tier")
    parser.addoption("--area", choices=list(PARTS), help="only the tests in the folders of this part of a campaign")


def case_of(item):
    marks = {mark.name for mark in item.iter_markers()}
    costly = bool(marks & {"slow", "processes"})
    is_quick = (not costly or "quick" in marks) and not item.nodeid.startswith(NEED_FULL_INSTALL)
    return Case(item.nodeid, LONG if "long" in marks else QUICK if is_quick else GATE, costly)


def has_no_quick_test(path):
    """Whether that is known without importing the file, which takes time on each worker."""
    text = path.read_text(encoding="utf-8") if path.match("test_*.py") else ""
    return path in _NOT_COLLECTED or (bool(_ALL_LATER.search(text)) and "mark.quick" not in text)


def pytest_ignore_collect(collection_path, config):
    left_out = config.getoption("tier") == QUICK and has_no_quick_test(collection_path)
    return left_out or None  # False would overrule pytest's own reasons


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(config, items):
    tier, area = config.getoption("tier"), config.getoption("area")
    config.stash[_CASES], chosen, others = [], [], []
    for item in items:
        # By the index, so that a case keeps its tier when it is named alone on the command line.
        further = hasattr(item, "callspec") and any(item.callspec.indices.values())
        if further and item.get_closest_marker("long_after_first"):
            item.add_marker(pytest.mark.long)
        config.stash[_CASES].append(case := case_of(item))
        item.user_properties += [("tier", case.tier), ("costly", case.costly)]
        wanted = tier in (None, case.tier) and (area is None or area == area_of(case.nodeid))
        (chosen if wanted else others).append(item)
    items[:] = chosen
    config.hook.pytest_deselected(items=others)


@pytest.fixture(scope="session")
def all_cases(pytestconfig):
    """The cases of all tiers, whether they are selected or not."""
    if pytestconfig.args_source is not pytest.Config.ArgsSource.TESTPATHS:
        pytest.skip("it needs all tests collected: give pytest no path, and select with -k")
    return pytestconfig.stash[_CASES]

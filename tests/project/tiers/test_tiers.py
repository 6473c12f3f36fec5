"""The tiers share all tests between them, and in CI a missing program fails the run."""

import json

import pytest

from tests.project.tiers import durations
from tests.project.tiers.campaigns import ROOT
from tests.project.tiers.selection import Case

pytestmark = pytest.mark.slow

CASES = """
import pytest

@pytest.mark.long_after_first
@pytest.mark.parametrize("case", "abc")
def test_matrix(case): pass

@pytest.mark.long
def test_campaign(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.processes
@pytest.mark.parametrize("case", ["a", pytest.param("b", marks=pytest.mark.quick)])
def test_kill(case): pass
"""
SKIPS = """
import pytest

@pytest.fixture
def etcd(): pytest.skip("etcd is not installed")

def test_by_fixture(etcd): pass

@pytest.mark.skipif(True, reason="spin is not installed")
def test_by_mark(): pass

def test_without_root(): pytest.skip("no bridge can be made here")

def test_without_hardware(): pytest.skip("there is no CUDA device here")
"""


def run(pytester, *arguments):
    return pytester.runpytest_inprocess("-p", "tests.project.tiers", "-W", "ignore", *arguments).parseoutcomes()


@pytest.mark.parametrize(
    ("tier", "names"),
    [("quick", "matrix[a] kill[b]"), ("gate", "slow kill[a]"), ("long", "matrix[b] matrix[c] campaign")],
)
def test_each_case_has_one_tier(pytester, tier, names):
    pytester.makepyfile(CASES)
    passed, _, _ = pytester.inline_run("-p", "tests.project.tiers", "-W", "ignore", f"--tier={tier}").listoutcomes()
    assert [each.nodeid.partition("::test_")[2] for each in passed] == names.split()


def test_a_case_keeps_its_tier_when_it_is_named_alone(pytester):
    assert run(pytester, "-m", "not long", f"{pytester.makepyfile(CASES)}::test_matrix[b]") == {"deselected": 1}


def test_only_the_timing_campaign_checks_a_wall_clock_bound(pytester):
    pytester.makepyfile("def test_late(wall_clock_bound): wall_clock_bound(2, 1)\ndef test_other(): pass")
    assert (run(pytester), run(pytester, "--timing")) == ({"passed": 2}, {"failed": 1, "deselected": 1})


@pytest.mark.parametrize(
    ("selection", "kept"),
    [(["-k", "test_"], ["other"]), (["--deselect=none"], ["other"]), ([], [])],
    ids=["some", "deselected", "all"],
)
def test_costly_tests_are_recorded_and_only_a_whole_run_drops_records(pytester, monkeypatch, selection, kept):
    file = pytester.makefile(".json", json.dumps({"quick": {"stays": 1}, "gate": {"other": 1}}))
    monkeypatch.setattr(durations, "FILE", file)
    pytester.makeini("[pytest]\ntestpaths = test_a.py")
    pytester.makepyfile(test_a=CASES)
    run(pytester, "--record-durations", "--tier=gate", *selection)
    assert list(durations.recorded()["gate"]) == [*kept, "test_a.py::test_kill", "test_a.py::test_slow"]
    assert durations.recorded()["quick"] == {"stays": 1}


def test_each_case_counts_against_the_budget_of_its_tier():
    cases = [Case(f"a[{number}]", tier, True) for number, tier in enumerate(["gate", "gate", "long", "quick"])]
    known = {"gate": {"a": 7}, "quick": {}}
    assert (durations.seconds_of("gate", cases, known), durations.unrecorded(cases, known)) == (14, ["a"])


@pytest.mark.parametrize(("ci", "outcomes"), [("", {"skipped": 5}), ("true", {"skipped": 1, "errors": 3, "failed": 1})])
def test_what_is_not_installed_is_an_error_in_ci_alone(pytester, monkeypatch, ci, outcomes):
    monkeypatch.setenv("CI", ci)
    pytester.makepyfile(
        SKIPS, test_module='import pytest; pytest.importorskip("nothing", reason="it is not installed")'
    )
    assert run(pytester, "--continue-on-collection-errors") == outcomes


def test_a_missing_program_gets_one_line_however_many_tests_need_it(pytester, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    pytester.makepyfile(SKIPS + "def test_another(etcd): pass")
    lines = pytester.runpytest_inprocess("-p", "tests.project.tiers", "-W", "ignore", "-r", "fE").outlines
    assert [line for line in lines if "is not installed" in line] == [
        "2 skipped: etcd is not installed",
        "1 skipped: spin is not installed",
    ]


@pytest.mark.long
@pytest.mark.processes
def test_a_timeout_in_a_worker_is_reported_with_its_stack(pytester, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makepyfile("import time\ndef test_hangs(): time.sleep(200)")
    ended = pytester.runpytest_subprocess("-p", "tests.project.tiers", "-n1", "--timeout=2", "--timeout-method=thread")
    ended.assert_outcomes(failed=1)
    ended.stderr.fnmatch_lines(["*::test_hangs timed out after 2 s", "*line 2 in test_hangs"])

"""The two test commands share all tests between them, and in CI a missing program fails the run."""

import pytest

pytestmark = pytest.mark.slow

CASES = """
import pytest

@pytest.mark.long_after_first
@pytest.mark.parametrize("case", "abc")
def test_matrix(case): pass

@pytest.mark.long
def test_campaign(): pass
"""
SKIPS = """
import pytest

@pytest.fixture
def etcd(): pytest.skip("etcd is not installed")

def test_by_fixture(etcd): pass

@pytest.mark.skipif(True, reason="spin is not installed")
def test_by_mark(): pass

def test_without_hardware(): pytest.skip("there is no CUDA device here")
"""


def run(pytester, *arguments):
    return pytester.runpytest_inprocess("-p", "tests.tiers", "-W", "ignore", *arguments).parseoutcomes()


def test_the_first_case_of_a_matrix_is_quick_and_the_others_are_long(pytester):
    pytester.makepyfile(CASES)
    assert run(pytester, "-m", "not long") == {"passed": 1, "deselected": 3}
    assert run(pytester, "-m", "long") == {"passed": 3, "deselected": 1}


@pytest.mark.parametrize(("begin_by", "outcomes"), [(0, {"passed": 2, "skipped": 2}), (2**40, {"passed": 4})])
def test_only_further_cases_are_left_out_when_the_time_is_up(pytester, begin_by, outcomes):
    pytester.makepyfile(CASES)
    assert run(pytester, f"--begin-by={begin_by}") == outcomes


@pytest.mark.parametrize(("ci", "outcomes"), [("", {"skipped": 4}), ("true", {"skipped": 1, "errors": 3})])
def test_what_is_not_installed_is_an_error_in_ci_alone(pytester, monkeypatch, ci, outcomes):
    monkeypatch.setenv("CI", ci)
    pytester.makepyfile(
        SKIPS, test_module='import pytest; pytest.importorskip("nothing", reason="it is not installed")'
    )
    assert run(pytester, "--continue-on-collection-errors") == outcomes


def test_a_missing_program_gets_one_line_however_many_tests_need_it(pytester, monkeypatch):
    monkeypatch.delenv("CI", raising=False)
    pytester.makepyfile(SKIPS + "def test_another(etcd): pass")
    lines = pytester.runpytest_inprocess("-p", "tests.tiers", "-W", "ignore", "-r", "fE").outlines
    assert [line for line in lines if "is not installed" in line] == [
        "2 skipped: etcd is not installed",
        "1 skipped: spin is not installed",
    ]

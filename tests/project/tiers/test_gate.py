"""The gate fits its budgets, has a test for each mutant, and knows what it leaves to the campaigns.

The tests of `all_cases` are marked `slow`, since `make test` does not collect all files.
"""

import os
import re
import shutil
import subprocess
import sys
from importlib import import_module

import pytest
from hypothesis import given, settings, strategies

from tests.project.faults.catalogue import FAULTS
from tests.project.tiers import campaigns, durations
from tests.project.tiers.selection import LONG, QUICK, has_no_quick_test


@pytest.mark.slow
@pytest.mark.parametrize("tier", durations.BUDGETS)
def test_the_recorded_durations_fit_the_budget(tier, all_cases):
    seconds = durations.seconds_of(tier, all_cases, durations.recorded())
    assert seconds <= durations.BUDGETS[tier], "speed a test up, delete one, or move one to a later tier"


@pytest.mark.slow
def test_each_costly_test_of_the_gate_has_a_recorded_duration(all_cases):
    missing = " ".join(durations.unrecorded(all_cases, durations.recorded()))
    assert not missing, f"run: .venv/bin/python -m pytest --record-durations -m 'not long' {missing}"


@pytest.mark.slow
def test_make_test_collects_each_file_that_has_a_quick_test(all_cases):
    files = {case.nodeid.partition("::")[0] for case in all_cases if case.tier == QUICK}
    assert [each for each in files if has_no_quick_test(campaigns.ROOT / each)] == []


@pytest.mark.slow
def test_each_mutant_names_only_tests_of_the_gate(all_cases):
    ids = [case.nodeid.removeprefix("tests/") for case in all_cases if case.tier != LONG]
    names = {each[: end.start()] for each in ids for end in re.finditer(r"/|::|\[|$", each)}
    assert {test for fault in FAULTS for test in fault.killed_by} - names == set()


@pytest.mark.slow
def test_each_long_test_has_a_campaign_and_each_campaign_its_tests(all_cases):
    areas = {campaigns.area_of(case.nodeid) or case.nodeid for case in all_cases if case.tier == LONG}
    assert areas == {area for area, part in campaigns.PARTS.items() if part.paths}
    paths = [path for part in campaigns.PARTS.values() for path in part.paths.split()]
    assert [path for path in paths if not (campaigns.ROOT / "tests" / path).exists()] == []


def test_the_proof_and_spin_have_passed_on_their_present_inputs():
    areas = " ".join(campaigns.outdated())
    assert not areas, f'run `make test-long AREA="{areas}"`, and commit {campaigns.RECORD}'


def test_the_examples_of_hypothesis_do_not_depend_on_what_is_imported(tmp_path_factory, monkeypatch):
    drawn = []

    @settings(derandomize=True, database=None, max_examples=100)
    @given(strategies.integers())
    def draw(number):
        drawn.append(number)

    draw()
    before, drawn[:] = drawn.copy(), []
    monkeypatch.syspath_prepend(folder := tmp_path_factory.mktemp("source"))
    (folder / "many_constants.py").write_text(str(list(range(70_000, 71_000))))
    import_module("many_constants")
    draw()
    del sys.modules["many_constants"]
    assert drawn == before


@pytest.mark.parametrize("failing", [[], ["test", "docs"], ["test-gate"]], ids=str)
def test_ci_runs_every_stage_and_names_each_that_has_failed(failing, tmp_path):
    shutil.copytree(campaigns.ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".ci/install").write_text("#!/bin/sh\n")
    targets = ("install-quick", "install", "test", "test-gate", "docs")
    (tmp_path / "Makefile").write_text("".join(f"{it}:\n\ttouch $@; exit {int(it in failing)}\n" for it in targets))
    environment = os.environ | {"MAKEFLAGS": ""}
    done = subprocess.run(["bash", tmp_path / ".ci/run"], env=environment, capture_output=True, text=True)
    assert [each for each in targets if not (tmp_path / each).exists()] == []
    assert re.findall(r"^FAILED .* (\S+)$", done.stdout, re.MULTILINE) == failing
    assert done.returncode == bool(failing)

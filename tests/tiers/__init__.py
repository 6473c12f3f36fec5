"""A pytest plug-in for the two test commands: which cases are long, the budget of the others, and what CI may skip."""

import os
import time
from collections import Counter
from pathlib import Path

import pytest

BUDGET = 360
"""Seconds for `make test` on 2 cores."""
QUICK_START = {"PYTHONPATH": str(Path(__file__).with_name("quick_start"))}
"""Variables that make new Python processes cheaper. Not for tests of how a process starts or exits."""
_BEGAN = time.monotonic()
OUT_OF_TIME = "not begun before --begin-by; `make test-long` runs it"


def pytest_addoption(parser):
    parser.addoption("--begin-by", type=float, help="a Unix time after which no further case of a long test begins")


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    seen = set()
    for item in items:
        function = item.nodeid.partition("[")[0]
        if function in seen and any(map(item.get_closest_marker, ("long", "long_after_first"))):
            item.add_marker(pytest.mark.long)
            item.add_marker(pytest.mark.further)
        seen.add(function)


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup(item):
    begin_by = item.config.getoption("begin_by")
    if begin_by is not None and item.get_closest_marker("further") and time.time() > begin_by:
        pytest.skip(OUT_OF_TIME)


def failed_if_not_installed(report):
    """In CI, a skip for something that "is not installed" fails. A failed install would hide tests otherwise."""
    if report.skipped and os.environ.get("CI", "").lower() in ("true", "1"):
        reason = report.longrepr[-1] if isinstance(report.longrepr, tuple) else ""
        if "is not installed" in reason:
            report.outcome = "failed"
            report.longrepr = f"{reason.removeprefix('Skipped: ')}. With CI=true that is an error: install it."
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return failed_if_not_installed((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return failed_if_not_installed((yield))


def pytest_terminal_summary(terminalreporter, config):
    skipped = terminalreporter.stats.get("skipped", ())
    reasons = Counter(each.longrepr[-1].removeprefix("Skipped: ") for each in skipped if type(each.longrepr) is tuple)
    for reason, count in sorted(reasons.items()):  # pytest's own list has a line for each test
        terminalreporter.write_line(f"{count} skipped: {reason}", yellow=True)
    if config.option.markexpr == "not long":
        seconds = time.monotonic() - _BEGAN
        over = seconds > BUDGET
        advice = ": speed up the slowest tests above, or mark further cases of a mechanism `long`" if over else ""
        terminalreporter.write_line(f"{seconds:.0f} s of the {BUDGET} s for `make test`{advice}", red=over)

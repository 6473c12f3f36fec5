"""The three tiers of tests, as a pytest plug-in.

The marks of a test decide its tier:

    none, or `quick` beside one of the next row           `make test`
    `processes`, or `slow` for more than half a second    `make test-gate`
    `long`, whatever its other marks                      the campaign of its folder, which must have one
    `long_after_first`                                    the campaign, but for the first case of its parameters

- The budgets are checked against durations.json, and not against the clock. A new test with `slow` or `processes` fails
  the gate until you run it with `--record-durations`. On 2 idle cores, `make test test-gate OPTIONS=--record-durations`
  records all anew.
- `long_after_first` is for further cases that take seconds each or repeat a search. Keep cheap ones in the gate.
- A test of `make test` uses only the packages of the dependency group `quick`. Otherwise mark it `slow`, or add its
  file to `NEED_FULL_INSTALL` in selection.py.
- To skip a test for a missing program or package, say that it "is not installed". The gate and the campaigns fail on
  those words.
- Give an upper bound on real time to the fixture `wall_clock_bound`. Only `pytest --timing` and its campaign check it.
- Wait for a condition with `until` of polling.py. Sleep only where the passing of time is the fault.
- A property test asserts what its examples reach, with `@reaches` of tests/fuzz/reach.py.
  `pytest --hypothesis-profile long` tries many more examples, and other ones each time.

selection.py  the tier of a test
durations.py  the recorded durations, and the budgets
campaigns.py  the four campaigns of `make test-long`, and the digests of what the proof and Spin have passed on
timing.py     wall-clock bounds, which only a campaign checks
timeouts.py   the stacks of a test that times out in a worker
"""

import os
from collections import Counter
from collections.abc import Generator

import pytest

pytest_plugins = [
    "tests.project.tiers.selection",
    "tests.project.tiers.durations",
    "tests.project.tiers.timing",
    "tests.project.tiers.timeouts",
]

QUICK_START = {"PYTHONPATH": os.path.join(os.path.dirname(__file__), "quick_start")}
"""Variables that make new Python processes cheaper. Not for tests of how a process starts or exits."""


def failed_if_not_installed[Report: (pytest.TestReport, pytest.CollectReport)](report: Report) -> Report:
    """In CI, a skip for something that "is not installed", or for a namespace, fails. It would hide tests."""
    if report.skipped and os.environ.get("CI", "").lower() in ("true", "1"):
        reason = report.longrepr[-1] if isinstance(report.longrepr, tuple) else ""
        if "is not installed" in reason or "can be made here" in reason:
            report.outcome = "failed"
            report.longrepr = f"{reason.removeprefix('Skipped: ')}. With CI=true that is an error."
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return failed_if_not_installed((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return failed_if_not_installed((yield))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    skipped = terminalreporter.stats.get("skipped", ())
    reasons = Counter(each.longrepr[-1].removeprefix("Skipped: ") for each in skipped if type(each.longrepr) is tuple)
    for reason, count in sorted(reasons.items()):  # pytest's own list has a line for each test
        terminalreporter.write_line(f"{count} skipped: {reason}", yellow=True)

"""The budgets of the gate. They are checked against recorded durations, so a busy machine fails nothing.

`pytest --record-durations` updates durations.json for the tests that run. It holds, for each tier and test function,
the mean seconds for which a case occupies a worker, with its fixtures. A skip or a failure replaces no record.
"""

import json
from collections import defaultdict
from pathlib import Path
from statistics import mean

from tests.project.tiers.selection import GATE, LONG, QUICK

FILE = Path(__file__).with_name("durations.json")
BUDGETS = {QUICK: 340, GATE: 2750}
"""Seconds of all workers together. The rest of the 4 and the 25 minutes is for installs, lint, collection and docs."""
RECORD_FROM = 0.5
"""Seconds for all cases of an unmarked function, below which it is not recorded."""
UNRECORDED = 0.03
"""Seconds that are counted for a case of such a function."""
_SELECTIONS = ("keyword", "markexpr", "area", "lf", "deselect")
"""The options with which a run leaves tests out."""


def function_of(nodeid):
    return nodeid.partition("[")[0]


def recorded():
    return json.loads(FILE.read_text(encoding="utf-8"))


def seconds_of(tier, cases, durations):
    """The worker time that a tier needs."""
    return sum(durations[tier].get(function_of(each.nodeid), UNRECORDED) for each in cases if each.tier == tier)


def unrecorded(cases, durations):
    """The costly functions of the gate whose durations are not known."""
    costly = {(each.tier, function_of(each.nodeid)) for each in cases if each.costly and each.tier != LONG}
    return sorted(function for tier, function in costly if function not in durations[tier])


class Recorder:
    def __init__(self):
        self._seconds = defaultdict(lambda: defaultdict(float))
        self._not_passed = set()

    def pytest_runtest_logreport(self, report):
        told = dict(report.user_properties)
        if not report.passed:
            self._not_passed.add(function_of(report.nodeid))
        if told.get("tier", LONG) != LONG:  # the report of a crashed worker has none
            self._seconds[told["tier"], told["costly"], function_of(report.nodeid)][report.nodeid] += report.duration

    def pytest_sessionfinish(self, session):
        before, durations, config = recorded(), recorded(), session.config
        whole = config.args_source is config.ArgsSource.TESTPATHS and session.exitstatus == 0
        if whole and not any(getattr(config.option, each, None) for each in _SELECTIONS):
            durations |= {tier: {} for tier, _, _ in self._seconds}  # deleted tests leave the file
        for (tier, costly, function), cases in sorted(self._seconds.items()):
            if function in self._not_passed and function in before[tier]:
                durations[tier][function] = before[tier][function]
            elif costly or sum(cases.values()) >= RECORD_FROM:
                durations[tier][function] = round(mean(cases.values()), 2)
        FILE.write_text(json.dumps(durations, indent=0, sort_keys=True) + "\n", encoding="utf-8")


def pytest_addoption(parser):
    parser.addoption("--record-durations", action="store_true", help=f"update {FILE.name} for the tests that run")


def pytest_configure(config):
    if config.getoption("record_durations") and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())

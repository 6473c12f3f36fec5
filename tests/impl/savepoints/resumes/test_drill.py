"""What `--drill` reports when other faults strike too."""

import time
from types import SimpleNamespace

from coxless.launcher.drivers.history import History
from coxless.launcher.drivers.verdicts import Drill, Verdicts
from coxless.savepoints.messages import Result


def test_a_drill_reports_its_own_cost_and_not_that_of_an_earlier_or_a_later_fault():
    events = {}
    history = History(lambda *_, **__: None)
    verdicts = Verdicts(history, lambda kind, *_, **facts: events.update({kind: facts}), Drill.DUE)

    def outage(repeated):
        history.fault(SimpleNamespace(rank=0, reason="was killed"), 10 + repeated, time.monotonic())
        history.running(10)

    def check():
        verdicts.add(SimpleNamespace(ranks=[0], verdicts={}), 0, Result.EXACT, "")

    outage(repeated=7)
    verdicts.begin_drill()
    check()  # of the resume before the kill
    assert "drill" not in events
    outage(repeated=1)
    outage(repeated=0)
    check()
    assert events["drill"]["repeated"] == 1

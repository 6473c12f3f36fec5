"""What `--drill` reports, and what the log says of a resume without it."""

import time
from types import SimpleNamespace

import pytest

from coxless.savepoints.calls import Checked
from coxless.savepoints.launcher.drivers.history import History
from coxless.savepoints.launcher.drivers.verdicts import Drill, Verdicts
from coxless.savepoints.messages import NO_UPDATE, Result


def test_a_drill_reports_its_own_cost_and_not_that_of_an_earlier_or_a_later_fault():
    events = {}
    history = History(lambda *_, **__: None)
    verdicts = Verdicts(history, lambda kind, *_, **facts: events.update({kind: facts}), Drill.DUE)

    def outage(repeated):
        history.fault(SimpleNamespace(rank=0, reason="was killed"), 10 + repeated, time.monotonic())
        history.running(10)

    def check():
        verdicts.add(SimpleNamespace(ranks=[0], verdicts={}, earlier_step=None), 0, Checked(Result.EXACT, ""))

    outage(repeated=7)
    verdicts.begin_drill()
    check()  # of the resume before the kill
    assert "drill" not in events
    outage(repeated=1)
    outage(repeated=0)
    check()
    assert events["drill"]["repeated"] == 1


def reported(*of_ranks, drill=Drill.NONE):
    """The line and the event's reason for a resume with these verdicts."""
    told = []
    verdicts = Verdicts(History(None), lambda _, __, text, **facts: told.append((text, facts["reason"])), drill)
    start = SimpleNamespace(ranks=range(len(of_ranks)), verdicts={}, earlier_step=None)
    for rank, checked in enumerate(of_ranks):
        verdicts.add(start, rank, checked)
    [event] = told
    return event


@pytest.mark.parametrize(
    ("result", "drill", "words"),
    [
        (Result.EXACT, Drill.NONE, "is exact"),
        (Result.CLOSE, Drill.DONE, "is equal within rounding"),
        (Result.EXACT, Drill.KILLED, "is exact: details"),
        (Result.AMENDED, Drill.NONE, "is amended: details"),
        (Result.UNCHECKED, Drill.NONE, "is not checked: details"),
    ],
)
def test_a_good_resume_logs_its_details_only_in_a_drill_and_its_event_always_has_them(result, drill, words):
    assert reported(Checked(result, "details"), drill=drill) == (f"the resume at step 0 {words}", "details")


def test_an_exact_resume_that_has_compared_no_update_says_what_it_rests_on():
    reason = f"the weights agree with the savepoint; {NO_UPDATE}"
    assert reported(Checked(Result.EXACT, reason))[0] == f"the resume at step 0 is exact: {reason}"


def test_an_exact_resume_still_lists_what_the_set_up_of_any_rank_has_computed_differently():
    line, _ = reported(Checked(Result.EXACT, "details"), Checked(Result.EXACT, "details", "`size`"))
    assert line == "the resume at step 0 is exact. The set-up has computed other values for `size`"

"""The figures and sentences of the log, the recording and `coxless status`."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from coxless.metrics.catalogue import ITERATION, ITERATIONS
from coxless.savepoints.calls import Checked
from coxless.savepoints.faults import Fault
from coxless.savepoints.launcher.drivers.fingerprints import Fingerprints
from coxless.savepoints.launcher.drivers.history import Taken
from coxless.savepoints.launcher.drivers.phases import Phases
from coxless.savepoints.launcher.drivers.verdicts import Drill, Verdicts
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.messages import Result
from coxless.savepoints.records import Action, Failure, Pause
from tests.impl.savepoints.launcher.states import MACHINES, plan_of, training


def told(job):
    return [each.args[2] for each in job.report.mock_calls]


def test_a_savepoint_is_reported_with_its_size_and_pause(job, driver):
    for size in (2000, 1 << 20, 7 << 19):
        driver.history.committed(Taken(9, 0.0, size), 0.5123456)
    assert told(job) == [
        f"savepoint at step 9: {each}, after a pause of 512.3 ms" for each in ("2 KiB", "1.0 MiB", "3.5 MiB")
    ]
    assert job.report.call_args.kwargs["seconds"] == 0.512346 and driver.status()["committed"] == 3


def test_two_faults_before_a_resume_are_one_outage(job, driver):
    history = driver.history
    history.adopted(Taken(40, 100.0001, 5))
    history.fault(Fault(7, "has died. ", None), 95, 300.1235)
    history.fault(Fault(6, "x" * 600, None), 41, 90.0)
    assert told(job)[0] == "after step 95, rank 7 has died. The last savepoint is that of step 40, 200.1 s old"
    assert history.standstill(41, 999.0) == pytest.approx((95, 699.8765, 899.9999))
    status = driver.status()
    assert (status["restarting"], status["failures"], status["latest"]) == (
        round(1000 - 300.1235, 3),
        2,
        {"position": 40, "age": 900, "size": 5},
    )
    assert [(each["age"], each["savepoint"], len(each["reason"])) for each in status["faults"]] == [
        (200.123, 40, 10),
        (0, 40, 200),
    ]
    history.running(40)
    assert told(job)[-1] == "all ranks have resumed at step 40, after a pause of 699.9 s: 55 steps are repeated"
    assert history.costs == [(status["restarting"], 55)] and [each["seconds"] for each in status["faults"]] == [
        None,
        status["restarting"],
    ]
    for step, text in ((41, "1 step is repeated"), (39, "0 steps are repeated")):
        history.fault(Fault(7, "", None), step, 0.0)
        history.running(40)
        assert told(job)[-1].endswith(text)
    history.fault(Fault(7, "", None), 2, 999.0)
    history.running(0)
    assert told(job)[-1] == "all ranks have begun the training again, after a pause of 1.0 s: 2 steps are repeated"


def test_a_new_machine_takes_over_the_outage_and_the_longer_record(driver):
    history = driver.history
    assert history.standstill(3, 400.0) == (3, 600, 0)
    history.inherit(95, 30.0, 70.0)
    assert [history.adopted(Taken(40, 1000.0, 5)) or history.standstill(0, 999.0) for _ in range(2)] == [
        (95, 30, 70),
        (95, 30, 0),
    ]
    for failures, faults in ((30, range(9)), (30, range(30)), (29, ())):
        history.inherit_faults(failures, faults)
    assert driver.status()["faults"] == list(range(10, 30))


def test_the_rate_and_the_metrics_count_steps_from_the_resume(clock, driver, counts):
    history = driver.history
    history.running(10)
    assert history.sample([0, 10], None, 3)["rate"] is None
    clock.sleep(8)
    assert history.sample([22, 37], None, 3)["rate"] == 27 / 8
    clock.sleep(1992)
    history.sample([22, 110], None, 3)
    clock.now += 4000.1234
    status = history.sample([22, 110], None, 3)
    assert (status["rate"], status["still"], status["positions"]) == (100 / 2000, 4000.123, [22, 110])
    assert [each.args for each in counts.add.mock_calls] == [
        (ITERATIONS, 3, [12]),
        (ITERATIONS, 4, [27]),
        (ITERATIONS, 4, [73]),
    ]
    counts.tell.assert_any_call(ITERATION, 4, 110)
    history.running(5)
    assert history.sample([0, 0], None)["positions"] == [5, 5]


def test_each_loss_departure_and_start_is_told_once(job, driver):
    for plan in (
        plan_of(saved=None),
        plan_of(Action.WAIT, 3, note="it waits"),
        plan_of(Action.WAIT, 3, departures=(("m1", ""), ("m2", "broken"))),
        plan_of(Action.LOAD, 1, note="steps are lost"),
        plan_of(machines=1),
        plan_of(Action.END, 1, cause=Failure("m0", 1, "has died")),
    ):
        driver.news.tell(plan, 450, 990.0, first=False)
        assert driver.news.waiting == (plan.note if plan.action is Action.WAIT else "")
    assert told(job) == [
        "4 machines start 8 of 8 ranks from step 0, since there is no savepoint and no checkpoint",
        "machine 3 (h3) is lost",
        "after step 450, rank 6 was lost with machine 3 (h3). There is no savepoint",
        "it waits",
        "machine 1 (h1) was told to stop, and has handed over the savepoint of step 400",
        "machine 2 (h2) is left out: broken",
        "steps are lost",
        "1 machine starts 2 of 8 ranks from step 400",
        "after step 450, rank 1 has died. There is no savepoint",
    ]


def test_other_arguments_on_some_machine_are_named_once(driver, caplog):
    other = plan_of()._replace(machines=(MACHINES[0], MACHINES[1]._replace(arguments="other")), pause=Pause(9, 3.0, 0))
    assert [
        driver.news.tell(plan, 0, 0.0, first=True) or len(caplog.messages) for plan in (plan_of(), other, other)
    ] == [0, 1, 1]


def test_the_recording_has_each_change_between_training_and_not():
    with closing(Phases(record := Mock(), lambda: 2.5)) as phases:
        state = training()
        for each in (
            state.with_ring(phase=Phase.UNPROTECTED),
            state,
            state,
            state.with_training(halt=Halt()),
            state,
            state.with_stop(since=1.0, leaving_at=2.0),
        ):
            phases.follow(each)
        for event in ("advanced", "away", "back", "lost"):
            phases.hear(f"store_{event}", {"seconds": 3})
    assert (
        " ".join(each.kwargs["event"] for each in record.mock_calls)
        == "launcher_began training_began training_paused training_began training_stopped "
        "store_away store_back launcher_ended"
    )
    assert record.call_args.kwargs["e"] == 2_500_000_000


def test_a_drill_is_told_with_the_worst_verdict_and_its_own_cost(job, driver):
    for repeated, text in ((0, "0 repeated steps"), (1, "1 repeated step"), (2, "2 repeated steps")):
        verdicts, driver.start.verdicts = Verdicts(driver.history, job.report, Drill.DUE), {}
        assert "no rank was killed" in verdicts.last_words()[0]
        verdicts.begin_drill()
        driver.history.costs += [(2.5, repeated), (9, 9)]
        verdicts.add(driver.start, 0, Checked(Result.CLOSE, ""))
        assert "failed" in verdicts.last_words()[0]
        verdicts.add(driver.start, 1, Checked(Result.EXACT, ""))
        assert verdicts.last_words() == [
            f"drill: the resume is equal within rounding. The kill has cost 2.5 s and {text}"
        ]
    assert [each.args[0] for each in job.report.mock_calls] == ["resume_checked", "drill"] * 3


def test_the_first_difference_of_three_resumes_is_told_again_at_the_end(job, driver):
    verdicts = Verdicts(driver.history, job.report, Drill.NONE)
    for _ in range(5):
        driver.start.verdicts.clear()
        for rank in (1, 0):
            verdicts.add(driver.start, rank, Checked(Result.DIFFERS, "why"))
    first = told(job)[0]
    assert first.endswith("rank 7: why") and told(job) == [first] * 5
    assert verdicts.last_words() == [first] * 3 + ["2 more resumes have differed"]


def test_fingerprints_keep_their_first_value_and_only_recent_or_needed_savepoints():
    own, other = Fingerprints(), Fingerprints()
    for number in range(6):
        own.add(number, 7, {"a": 1})
        own.add(number, 7, {"a": 2, "b": 3}, complete=number == 5)
    own.prune([1])
    assert [n for n in range(6) if own.encoded(n, [7])] == [1, 3, 4, 5]
    assert [own.are_complete(n, [7]) for n in (4, 5)] == [False, True]
    for value in (*range(2, 12), 1):
        other.adopt(5, own.encoded(5, [7]).replace(": 1", f": {value}"))
    assert other.of(5, 7) == {"a": 1, "b": 3}


def test_a_drill_names_each_untracked_value_once(job, driver, caplog):
    verdicts = Verdicts(driver.history, job.report, Drill.NONE)
    for findings in ({"a": "first"}, {"a": "again", "b": "second"}):
        verdicts.add_untracked(findings)
    assert caplog.messages == ["drill: first", "drill: second"] and "`a`, `b`" in verdicts.last_words()[0]

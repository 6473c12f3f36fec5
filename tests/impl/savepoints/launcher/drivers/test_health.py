"""The sensors, the monitor, the comparison of replicas, and what they report."""

import json
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coxless.metrics.catalogue import STRAGGLER_COST, WAITING
from coxless.savepoints.calls import Written
from coxless.savepoints.images import File
from coxless.savepoints.launcher.drivers.health import sensors, stalls, stragglers
from coxless.savepoints.launcher.drivers.health.comparison import Comparison
from coxless.savepoints.launcher.drivers.health.monitor import Monitor
from coxless.savepoints.launcher.drivers.health.network import GetStack, GetVitals, Network, Reply
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.messages import IN_LOOP, INSPECTED, SAMPLES, STEP, TICK, WAITED
from coxless.savepoints.vitals import Activity, Finding, Kind, Replica, Snapshot, Vitals
from tests.impl.savepoints.launcher.states import training, with_round


@pytest.fixture
def process(monkeypatch):
    """What /proc says of each rank. No signal is sent."""
    made = Mock(**{"read_text.return_value": "State:\tS (sleeping)"})
    monkeypatch.setattr(sensors, "Path", lambda _: made)
    monkeypatch.setattr(sensors, "os", SimpleNamespace(**vars(os) | {"kill": made.kill}))
    return made


@pytest.fixture
def network(driver):
    """Of a job with one machine."""
    driver.state, driver.start.ranks, driver.start.begun = training(0, 1), range(2), True
    return Network(driver, None)


def test_a_rank_is_inspected_ten_seconds_after_its_last_boundary(driver, process):
    row = driver.start.rows[0]
    sensor = sensors.Sensor(6, row, 0.5)
    snapshots, _ = map(File, sensor.attach(77, 0.5))
    row[TICK], row[STEP], row[IN_LOOP], row[WAITED] = 5, 4, 1, 2_500_000
    assert [sensor.update(now) or row[INSPECTED] for now in (1.0, 10.5, 11.0)] == [0, 0, 1]
    assert sensor.vitals.activity is Activity.SET_UP
    os.write(
        snapshots.descriptor, json.dumps(Snapshot(Activity.COLLECTIVE, (("0", 3),), ("here",))).encode() + b"\nold"
    )
    for now in (12, 30):
        row[SAMPLES] = 1000 + now
        sensor.update(now)
    assert sensor.vitals == Vitals(6, 4, 30, 2.5, 29, 18, Activity.COLLECTIVE, (("0", 3),)) and sensor.stack() == (
        "here",
    )
    assert [sensor.update(now) or sensor.vitals.activity for now in (39.5, 40, 61)] == [
        Activity.COLLECTIVE,
        *[Activity.UNRESPONSIVE] * 2,
    ]
    process.read_text.return_value = "State:\tT (stopped)"
    sensor.update(62)
    assert sensor.vitals.activity is Activity.STOPPED and not sensor.has_ended
    row[SAMPLES], row[IN_LOOP] = -1, 0
    sensor.update(63)
    assert sensor.has_ended and sensor.vitals.still == 0


def test_only_an_unresponsive_rank_with_a_handler_gets_the_signal_for_its_stack(driver, process):
    row, handler = driver.start.rows[0], 2 ** (sensors.SAMPLE_SIGNAL - 1)
    sensor, row[SAMPLES] = sensors.Sensor(6, row, 0.0), 1000
    _, dumps = map(File, sensor.attach(77, 0.0))
    for now, caught, asked in ((1, handler, False), (20, 2**64 - 1 - handler, False), (20, handler, True)):
        process.read_text.return_value = f"State:\tR\nSigCgt:\t{caught:016x}"
        sensor.update(now)
        assert sensor.request_dump() == asked
    os.write(dumps.descriptor, b"Stack:\n  inner\n  outer\n")
    row[SAMPLES] += 1
    assert sensor.stack() == ("inner", "outer") and not sensor.request_dump()
    process.kill.assert_called_once_with(77, sensors.SAMPLE_SIGNAL)


@pytest.fixture
def train(clock, driver, network, process):
    """Lets seconds pass, in each of which rank 0 waits for so many microseconds."""
    list(map(os.close, Monitor(driver, network).watch(0, 77)))

    def run(seconds, steps=0, waited=0):
        for row in driver.start.rows:
            row[TICK] = row[STEP] = row[STEP] + steps
            row[IN_LOOP] = 1
        for _ in range(seconds):
            driver.start.rows[0][WAITED] += waited
            for row in driver.start.rows:
                row[SAMPLES] += 1
            clock.sleep(1)

    clock.sleep(0)
    return run


def test_a_stall_is_named_after_eight_usual_steps_and_not_during_a_pause(clock, driver, train):
    train(23, steps=3)
    train(57, steps=3)  # 8 steps take 61.3 s, and the ranks are examined every 5 s
    train(8)
    assert driver.board.shown(0) == []
    train(1)
    assert [(each.kind, each.seconds) for each in driver.board.shown(0)] == [(Kind.HUNG, 65)]
    driver.state = driver.state.with_group(paused_at=clock.now)
    train(5)
    assert driver.board.shown(0) == []


def test_a_straggler_is_named_after_three_windows_and_not_in_a_debugger(clock, driver, train, counts):
    for _ in range(33):
        train(1, steps=4, waited=375_000)
    assert driver.board.shown(0) == []
    train(1, steps=4, waited=375_000)
    (finding,) = driver.board.shown(0)
    assert (finding.ranks, finding.seconds, finding.step_time) == ((1,), 0.09375, 0.25)
    assert finding.text.endswith(
        "of 0.25 s for each step, the others wait about 0.094 s for it, which is 38 % of the job's time"
    )
    assert {each.args for each in counts.tell.mock_calls} == {(STRAGGLER_COST, 6, 0), (STRAGGLER_COST, 7, 0.375)}
    assert counts.add.mock_calls[-2].args == (WAITING, 6, [0.375])
    for delay, shown in ((0, [finding]), (0.5, [])):
        driver.state = driver.state.with_group(paused_at=clock.now + delay)
        train(5)
        assert driver.board.shown(0) == shown


def test_only_the_first_machine_examines_and_only_while_the_ranks_run(driver, network, train):
    network.ask = Mock(side_effect=OSError)
    for state in (
        training(1),
        training(0).with_training(halt=Halt()),
        training(0).with_ring(phase=Phase.WAITING),
        training(0),
    ):
        driver.state = state
        train(10)
    assert network.ask.call_count == 2


def test_the_stack_of_an_unresponsive_rank_is_asked_for_once(clock, driver, network, train):
    ranks = [Vitals(n, 5, 0, 0, 99, 99, Activity.COLLECTIVE) for n in range(2)]
    network.handlers |= {GetVitals: lambda _: Reply(tuple(ranks)), GetStack: Mock(return_value=Reply(stack=("here",)))}
    for activity, asked in ((Activity.UNRESPONSIVE, 1), (Activity.OWN_CODE, 3)):
        ranks[1] = ranks[1]._replace(activity=activity)
        train(10)
        assert network.handlers[GetStack].call_count == asked and driver.board.shown(0)[0].stack == ("here",)


def test_a_window_needs_ten_seconds_and_two_steps_and_a_straggler_stays_down_to_a_tenth():
    opened = stragglers.Watch((Vitals(0, 3, 3.0, 1.0), Vitals(1, 3, 3.0, 1.0), Vitals(2, 3, 3.0, 1.0)), slow=(0, 1))

    def observed(step, at, *waited):
        return stragglers.observed(opened, [Vitals(n, step, at, each) for n, each in enumerate(waited)])

    assert observed(4, 99.0, 1, 1, 1) == observed(99, 12.5, 1, 1, 1) == opened
    assert observed(5, 13.0, 3.5, 8.5, 99).windows == (({0: 0.5, 1: 0, 2: -0.25}, 5),)
    assert observed(13, 19.0, 1, 1, 1).windows[0].step_time == 1.6
    assert [observed(5, 13.0, 1, each, each).slow for each in (1.9, 2, 2.1)] == [(), (), (0,)]


def test_the_counts_of_collectives_tell_who_waits_for_whom():
    def found(*ranks):
        return stalls.find(
            [Vitals(n, 5, 0, 0, 40, 10, activity, tuple(counts.items())) for n, (activity, counts) in enumerate(ranks)],
            40,
            str,
        )

    own, waits = Activity.OWN_CODE, Activity.COLLECTIVE
    for activity in (own, waits):
        finding = found(*((activity, {"all": n}) for n in (1002, 1001, 1000)))
        assert finding.ranks == (2,) and finding.text.endswith("2 ranks wait for it")
    assert found((waits, {"all": 3}), (own, {"all": 2}), (own, {"all": 1}), (own, {})).ranks == (2,)
    assert found((own, {"all": 1}), (Activity.STOPPED, {"all": 1}), (waits, {"all": 2})).text.endswith(
        "Also stalled: rank 0 on 0"
    )
    assert "all wait in a collective" in found((waits, {}), (waits, {})).text
    assert found((waits, {}), (Activity.LAUNCHER, {})) is None
    assert "1 rank waits" in found((own, {"all": 1}), (Activity.LAUNCHER, {"all": 2})).text


def test_a_finding_is_logged_again_with_a_new_suspect_or_when_twice_as_bad(driver, caplog):
    for ranks, seconds, stack, lines in (
        ((1, 2), 5, "b", 3),
        ((1,), 10, "b", 0),
        ((1,), 10.5, "b", 1),
        ((3,), 1, "a", 3),
        ((4,), 1, "b", 3),
    ):
        caplog.clear()
        driver.board.post(0, Kind.HUNG, Finding(Kind.HUNG, ranks, "text", 9, seconds, stack=(stack,)), str, range(2))
        assert len(caplog.messages) == lines
    assert driver.board.drifted_at is None


def test_a_published_finding_is_cut_in_its_middle(driver):
    for depth, middle in ((31, "20"), (32, "... 2 more frames"), (99, "... 69 more frames")):
        stack = tuple(map(str, range(depth)))
        driver.board.post(
            0,
            Kind.DRIFT,
            Finding(Kind.DRIFT, tuple(range(300)), "a" * 1200 + "z" * 1200, depth, stack=stack),
            str,
            range(2),
        )
        (shown,) = driver.board.shown(0)
        assert shown.stack == (*stack[:20], middle, *stack[-10:])
    assert (len(shown.ranks), shown.text, driver.board.drifted_at) == (256, "a" * 800 + "..." + "z" * 800, 31)


def written(rank, digest, place="b"):
    return Written({}, place, 0.75, 0, 0, replicas=(Replica(rank, "model", digest, group=(0, 1)),))


def test_replicas_are_compared_at_one_place_and_an_older_result_replaces_no_newer(driver, network):
    own = Comparison(driver, network)
    for tick, digest, place, differs, shown in (
        (5, "y", "b", 1, 1),
        (4, "x", "b", 0, 1),
        (6, "y", "a", 0, 0),
        (7, "y", "c", 0, 0),
    ):
        own.add(tick, 0, written(0, "x"))
        assert own.groups(tick) == {}
        own.add(tick, 1, written(1, digest, place))
        assert bool(own.compare(driver.state, tick, written(0, "x"), own.groups(tick))) == differs
        assert len(driver.board.shown(0)) == shown
    for tick in range(100, 162):
        own.add(tick, 0, written(0, "x"))
    assert own.groups(6) and not own.groups(4)


def test_a_comparison_waits_long_only_for_a_rank_that_may_still_write(clock, driver, network):
    own, idle = Comparison(driver, network), driver.state
    own.add(1500, 0, written(0, "x"))
    for tick, writes, seconds in ((1499, False, 68), (1500, True, 68), (1500, False, 1.5), (1501, True, 1.5)):
        driver.start.rows[1][TICK], driver.state, began = (
            tick,
            with_round(idle, [0], [1]) if writes else idle,
            clock.now,
        )
        assert own.compare(idle, 1500, written(0, "x"), {"model": (0, 1)}) == "rank 1 has not written that savepoint"
        assert clock.now - began == seconds

"""What a launcher answers its ranks."""

import os
from dataclasses import replace
from unittest.mock import MagicMock, Mock

import pytest

from coxless.runtime.config import Settings
from coxless.savepoints import calls
from coxless.savepoints.launcher.drivers import answers as answers_module
from coxless.savepoints.launcher.drivers import keeper as keeper_module
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.drivers.history import Taken
from coxless.savepoints.launcher.drivers.server import Peer as Caller
from coxless.savepoints.launcher.drivers.verdicts import Drill
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Target
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.planning import Limits
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.messages import PRIVATE, RELEASED, STEP, TICK, Result
from coxless.savepoints.vitals import Finding, Kind
from tests.impl.savepoints.launcher.lifecycle.world import BUG, CLOSED
from tests.impl.savepoints.launcher.states import LIMITS, MACHINES, NEXT, PARTS, SAVED, training, with_round


def without_descriptors(reply):
    list(map(os.close, reply[1]))
    return reply[0]


@pytest.fixture
def comparison(monkeypatch):
    made = Mock(**{"groups.return_value": {}})
    monkeypatch.setattr(answers_module, "Comparison", lambda *_: made)
    return made


@pytest.fixture
def answers(driver, events, comparison):
    driver.open_written = lambda rank: ""  # these ranks fill no slots
    return answers_module.Answers(driver, MagicMock())


@pytest.fixture
def ask(driver, answers):
    return lambda rank, call: without_descriptors(answers.answer(driver.start, rank, call))


def written(digest="x", place="b", plan=2):
    return calls.Written({"w": (0, digest)}, place, 0.5, 9, plan)


def test_a_slot_that_holds_a_savepoint_is_never_resized(driver, ask):
    driver.state = with_round(driver.state, [0])
    assert [[ask(rank, calls.Reserve(slot, 9)).in_memory for slot in range(3)] for rank in range(2)] == [
        [0, 0, 1],
        [0, 1, 1],
    ]
    driver.state = driver.state.with_rounds(ledger=replace(driver.state.rounds.ledger, pinned=2))
    ask(0, calls.Reserve(2, 1 << 20))
    assert os.fstat(driver.memory.get(0, 2).descriptor).st_size < 1 << 20


def test_a_survey_waits_ten_seconds_for_ranks_that_may_come_to_its_tick(driver, ask):
    driver.start.rows[1][TICK] = 1500
    waited = [ask(0, calls.Survey(tick, {"w": ("x", 9, False)})).waited for tick in (1499, 1500)]
    assert waited == pytest.approx([0, 10], abs=0.02)
    assert ask(1, calls.Survey(1500, {"w": ("x", 9, False)})) == calls.Surveyed(calls.Owners(3, {"w": 0}), 0)
    assert ask(0, calls.Survey(1498, {"w": ("x", 9, False)})).owners == (4, {"w": PRIVATE})


def test_a_rank_gets_the_owners_only_when_its_own_are_outdated(driver, ask):
    for size, version in ((8, 1), (6, 2), (8, 3)):
        driver.start.world_size = size
        for known in range(4):
            driver.grants[1] = do.Granted(1, 500, 0.5, 1, 7500)
            assert ask(1, calls.Ask(1500, 500, known, True, False)) == calls.Grant(
                0.5, 500, 1, 7500, None if known == version else (version, {})
            )


def test_a_shared_tensor_that_differs_fails_the_round_and_is_shared_no_more(clock, driver, ask, events):
    for rank in range(2):
        clock.spawn(ask, rank, calls.Survey(1500, {"w": ("x", 9, False)}))
    clock.sleep(0)
    ask(0, written())
    driver.state = with_round(driver.state, [0], [1])
    for call, fails, owner in (
        (written(), False, 0),
        (written("y", "a"), False, 0),
        (written("y", "c"), False, 0),
        (written("a", plan=1), True, 0),
        (written("y"), True, PRIVATE),
    ):
        ask(1, call)
        assert events[-1].failure.endswith("such as w") == fails and ask(1, calls.GetOwners()).owners.ranks == {
            "w": owner
        }


def test_by_default_a_copy_counts_only_after_its_replicas_have_been_compared(clock, driver, ask, events, comparison):
    comparison.groups.return_value, comparison.compare.return_value = {"model": (6, 7)}, "no answer"
    driver.job = driver.job._replace(settings=Settings({"COXLESS_EXACT": "0"}))
    for machines, compared in ((2, False), (1, True)):
        driver.state = training(0, machines)
        ask(0, written())
        assert comparison.compare.called == compared and not events.pop().failure
    driver.job = driver.job._replace(settings=Settings({}))
    for last in (False, True):
        driver.state = training().with_facts(last=last)
        ask(0, written())
        assert events.pop().failure.endswith("no answer") != last
    comparison.compare.return_value = Finding(Kind.DRIFT, (7,), "drift", 9)
    held = [clock.spawn(ask, 0, each) for each in (written(), calls.Checked(Result.DIFFERS, ""), calls.Refuse("why"))]
    clock.sleep(99)
    assert not any(held) and list(map(type, events)) == [on.Fatal, on.Fatal]
    assert ask(1, calls.Checked(Result.CLOSE, "")) == calls.Done()


def test_the_waits_for_a_decision_are_bounded_unless_all_ranks_take_part(clock, driver, ask):
    driver.state = with_round(driver.state, [0])
    assert [clock.seconds_of(ask, 0, calls.GetCommitted(waits)) for waits in (False, True)] == [0, 10]
    assert [clock.seconds_of(ask, rank, calls.GetLast()) for rank in (0, 1)] == [60, 0]
    driver.start.attached = {0, 1}
    clock.after(999, Driver.dispatch, driver, on.Closed())
    with pytest.raises(ConnectionAbortedError):
        ask(0, calls.GetLast())


def test_a_start_collects_what_its_ranks_say(driver, ask):
    assert [ask(rank, calls.Running()) and driver.history.has_trained for rank in (0, 1)] == [False, True]
    for call in (calls.Timeout(9), calls.Timeout(5), calls.Failed(BUG), calls.Failed(CLOSED), calls.Finished()):
        ask(1, call)
    assert (driver.start.timeout, driver.start.raised, driver.start.finished) == (9, {1: BUG}, {1})


def test_a_drill_strikes_rank_0_once_after_the_step_that_follows_the_last_commit(driver, answers, ask, events):
    driver.start.ranks, answers.verdicts.drill = range(2), Drill.DUE
    steps = (0, 7300, True), (0, 7500, True), (1, 7400, True), (0, 7400, False), (0, 7400, True), (0, 7400, True)
    assert [ask(rank, calls.Fingerprint(number, {}, over)).drill for rank, number, over in steps] == [0, 0, 0, 0, 1, 0]
    assert driver.start.drilled and events == [on.Fingerprinted(7400)] * 2


def test_a_read_goes_to_the_keeper_of_the_rank_and_tells_its_progress(driver, ask, events, monkeypatch):
    monkeypatch.setattr(answers_module, "fill", fill := Mock())
    for read_at, told in ((999.75, 0), (999.5, 1), (500.0, 2)):
        driver.state = training(0, 2).with_group(read_at=read_at)
        assert (
            ask(0, calls.Read(3, 0, 9)).reason == "" and len(events) == told and fill.call_args.args[1] == MACHINES[1]
        )
    for state, reason in ((training(0, 1), "no other machine"), (training().with_training(halt=Halt()), "is over")):
        driver.state = state
        assert reason in ask(0, calls.Read(0, 0, 9)).reason


@pytest.fixture
def keeper(job, driver, events, monkeypatch):
    monkeypatch.setattr(keeper_module, "Driver", lambda _: driver)
    monkeypatch.setattr(keeper_module, "Server", Mock())
    driver.start.number = 13
    return keeper_module.Keeper(job)


@pytest.fixture
def connect(keeper):
    (answer,) = keeper_module.Server.call_args.args
    return lambda call: without_descriptors(answer(Caller(), call))


def hello(**fields):
    return replace(calls.Hello("13", "7", "8", False), **fields)


def test_a_rank_is_welcomed_with_its_place_and_the_savepoint_to_resume(driver, connect, events):
    connect(hello(only_asks=True))
    assert not driver.start.attached and driver.start.rows[1][STEP] == 0 and events[0].started
    assert connect(hello()) == calls.Welcome(
        rank=7,
        row=1,
        size=8,
        full_size=8,
        may_shrink=True,
        launch="job",
        began=driver.start.began,
        resume=SAVED,
        checkpoint=str(driver.job.settings.checkpoint()),
    )
    assert (
        driver.sample().ranks[1] == on.RankStatus(1400, 1400, 400, attached=True) and driver.history.resumed_at == 400
    )
    driver.state = driver.state._replace(config=on.Config(LIMITS._replace(least=8)))
    assert not connect(hello(rank="6")).may_shrink


def test_a_process_of_another_start_or_layout_and_a_second_one_are_refused(connect, events):
    for call in (hello(start="12"), hello(start="14"), calls.Running()):
        with pytest.raises(ConnectionAbortedError):
            connect(call)
    for call, reason in (
        (hello(world_size="7"), "WORLD_SIZE"),
        (hello(world_size="9"), "WORLD_SIZE"),
        (hello(rank="5"), "WORLD_SIZE"),
        (hello(rank="6"), "second process"),
    ):
        events.clear()
        connect(call)
        assert reason in events[0].reason


def test_ranks_without_the_seed_of_the_job_are_named_once(driver, connect, caplog):
    driver.job = driver.job._replace(entropy=((0, "seed"),))
    assert [connect(each) and len(caplog.messages) for each in (hello(seeded=True), hello(), hello())] == [0, 1, 1]


def test_a_rank_waits_at_the_last_savepoint_until_a_stop_releases_it(clock, driver, keeper, ask):
    driver.state = driver.state.with_rounds(held=frozenset({1}))
    answered = clock.spawn(ask, 1, calls.NotWritten("why"))
    clock.sleep(99)
    assert not answered
    keeper.resume_ranks()
    keeper.allow_sigterm()
    clock.sleep(1)
    assert answered == [calls.Done()] and driver.start.rows[1][RELEASED] == 1


def test_the_end_of_a_launcher_names_the_steps_that_are_not_saved(driver, keeper, caplog, monkeypatch):
    def warning(steps, saved=400, finished=False):
        state = training().with_checkpoints(written=frozenset({(Target.RESCUE, NEXT, PARTS[3])}))
        driver.state, driver.history.latest = (
            state.with_ring(phase=Phase.LEFT).with_starts(steps=steps),
            saved and Taken(saved, 0, 0),
        )
        caplog.clear()
        with monkeypatch.context() as patch:
            patch.setattr(driver, "close", bool)
            keeper.close(bool, finished=finished)
        return caplog.text

    assert not keeper.rescued and warning(399) == warning(400) == warning(0, None) == "" and keeper.rescued
    assert all(
        "its part of step 500. If another has not, a job goes on from step 400" in warning(n) for n in (401, 500)
    )
    assert "that of step 400: a job that goes on repeats" in warning(501)
    assert "without resuming" in warning(0, finished=True) and "400: no checkpoint has the last weights" in warning(
        501, finished=True
    )
    driver.history.failed(501, "why")
    driver.history.running(0)
    assert "no savepoint was taken: a later one has failed (why)" in warning(501, None, finished=True)
    assert "nothing is saved" in warning(0, None) and warning(400, finished=True) == ""


def test_only_a_job_on_several_machines_goes_on_with_fewer_ranks(job):
    assert job.config(None).limits == Limits(8, 8, 300, 60, 600)
    job = job._replace(settings=Settings({"COXLESS_MIN_RANKS": "3", "COXLESS_REJOIN_TIMEOUT": "0"}))
    assert job.config(None).limits == Limits(8, 3, 300, 0, 600)
    assert job._replace(ranks=range(8)).config(None).limits.least == 8

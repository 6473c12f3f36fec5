"""How effects on slots and folders are performed."""

from functools import partial
from unittest.mock import Mock

import pytest

from coxless.errors import CheckpointError
from coxless.launcher.identity import Identity
from coxless.metrics.catalogue import HANGS
from coxless.savepoints.checkpoints import Checkpoint
from coxless.savepoints.faults import Fault
from coxless.savepoints.launcher.drivers import archiver as archiver_module
from coxless.savepoints.launcher.drivers import driver as driver_module
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Order, Target
from coxless.savepoints.launcher.lifecycle.planning import Fallback
from coxless.savepoints.launcher.lifecycle.state import Write
from coxless.savepoints.machine import NEVER
from coxless.savepoints.messages import DUE, STEP
from coxless.savepoints.records import Part, Past, Pause
from coxless.storage import activity
from coxless.storage.ownership import FolderTakenError
from tests.impl.savepoints.handmade_slots import fill
from tests.impl.savepoints.launcher.states import NEXT, OLD, PARTS, SAVED, plan_of, training

ORDER = Order(Target.CHECKPOINT, SAVED, ())


@pytest.fixture
def perform(driver, monkeypatch):
    """Has the state machine return these effects, and this state. Returns the events with which the driver answers."""

    def run(*wanted, state=None):
        seen = []
        monkeypatch.setattr(
            driver_module,
            "transition",
            lambda old, event: (state or old, wanted) if event == on.Tick() else (old, seen.append(event) or ()),
        )
        driver.dispatch(on.Tick())
        return [each for each in seen if not isinstance(each, on.Sampled)]

    return run


def test_only_ranks_at_the_step_of_a_savepoint_are_recounted(driver, perform):
    for step, counted in ((499, 499), (500, 493), (501, 501)):
        driver.start.rows[1][STEP] = step
        perform(do.Recount(500, 493))
        assert driver.start.rows[1][STEP] == counted


def test_a_new_start_shares_no_page_and_no_unfinished_slot_with_the_old_one(driver, perform):
    old, slots = driver.start, [driver.memory.reserve(rank, 1, 9) for rank in range(2)]
    perform(do.Granted(0, 5, 0.0), do.RetireStart(((1, 1),)), do.RetireStart(()))
    assert (driver.start.number, driver.start.ranks, driver.grants) == (2, range(6, 8), {})
    assert [driver.memory.get(rank, 1) for rank in range(2)] == [slots[0], None]
    old.rows[0][STEP] = 5
    assert (driver.start.rows[0][STEP], driver.start.rows[0][DUE]) == (0, NEVER)


def test_all_machines_agree_whether_the_job_was_restarted(driver, perform):
    for size, number, pause, restarted in (
        (8, 1, None, False),
        (8, 0, Pause(0, 0, 0), True),
        (2, 0, None, False),
        (2, 1, None, True),
    ):
        driver.job, driver.start.number = driver.job._replace(world_size=size), number
        perform(do.BeginStart(plan_of(pause=pause), PARTS[1]))
        assert (driver.start.restarted, driver.start.ranks) == (restarted, range(2, 4))


def test_a_third_slot_fits_into_the_free_memory_or_not(driver, perform):
    driver.memory.free = lambda: 500
    assert [each.fits for each in perform(*(do.MeasureRoom(1, size) for size in (499, 500, 501)))] == [
        True,
        True,
        False,
    ]


def test_a_hang_is_counted_once(perform, counts):
    for fault in (Fault(0, "", None), None, Fault(0, "", None, hung=True), Fault(0, "", None, hung=True)):
        perform(state=training()._replace(copies=()).with_group(fault=fault))
    counts.add.assert_called_once_with(HANGS, None, [1])


@pytest.fixture
def archiver(driver, events, monkeypatch):
    monkeypatch.setattr(archiver_module, "Folder", lambda path, run: Mock(path=path, incomplete={}))
    driver.state = driver.state.with_checkpoints(writes=(Write(1, ORDER, 1000.0, 1000.0),))
    return archiver_module.Archiver(driver, None)


def test_only_a_location_from_the_folder_is_evidence(clock, driver, archiver, events):
    archiver.folder.write_parts.side_effect = ["there", None, OSError(), CheckpointError("why")]
    archiver.folder.newest_committed.side_effect = [OLD, OSError, CheckpointError]
    for order in [ORDER] * 4 + [ORDER._replace(read_only=True)] * 3:
        driver.on_write(do.BeginWrite(1, order))
    clock.sleep(0)
    ended = partial(on.WriteEnded, 1)
    assert events == [
        ended(location="there"),
        ended(),
        ended("OSError"),
        ended("why"),
        ended(newest=OLD),
        ended(),
        ended(),
    ]


def test_a_write_tells_its_progress_until_it_is_cancelled(clock, driver, archiver, events):
    def write(saved, parts, progress, released, holds, first_ranks):
        assert holds and (archiver.folder.entropy, archiver.folder.drifted_at) == ("seed", 9)
        for seconds in (0.125, 0.125, 999.75):
            clock.sleep(seconds)
            progress()
        activity.moved(500)
        released()
        driver.state = driver.state.with_checkpoints(writes=(Write(1, ORDER, 0, 0, cancelled=True),))
        progress()

    archiver.folder.write_parts, driver.board.drifted_at = write, 9
    driver.state = driver.state.with_recovery(plan=plan_of(past=Past("job", entropy="seed")))
    driver.on_write(do.BeginWrite(1, ORDER))
    clock.sleep(1000)
    assert events == [
        *[on.WriteMoved(1)] * 2,
        on.WriteMoved(1, silent_bytes=500),
        on.WriteMoved(1, released=True),
        on.WriteEnded(1, "the write was cancelled"),
    ]


def test_a_rescue_says_how_to_go_on_from_it(driver, archiver, caplog):
    for parts, options, text in (
        (PARTS[1:], {}, "has 6 of the 8 ranks of the savepoint of step 400. To go on from that step, copy these"),
        (PARTS, {}, "step 400 of all ranks"),
        (PARTS, {"backup": True}, "If this launcher is killed, give that as --checkpoint"),
        (PARTS, {"interim": True}, "To resume from it, give"),
        (PARTS, {"retries": True}, "does not take it, move it to a folder that all machines see, and give"),
    ):
        driver.on_write(do.TellRescue(ORDER._replace(parts=parts), **options))
        assert text in caplog.messages[-1]


def test_a_job_rolls_back_only_before_its_first_start(driver, archiver):
    driver.state, take = training(resume_from="300"), archiver.folder.take
    take.return_value = Checkpoint("name", OLD, (range(8),), "seed")
    for identity, request, progress in ((None, "300", None), (Identity((), None), "", 400)):
        found = archiver.open(Past("job", damaged=(("bad", "why"),), identity=identity), Fallback(progress=400), bool)
        assert found == Fallback(OLD, "name", (Part(0, 8),), progress, entropy="seed")
        take.assert_called_with({"bad": "why"}, bool, request)


def test_a_folder_that_fails_or_is_taken_may_hold_a_newer_checkpoint(archiver):
    outage = CheckpointError("why")
    outage.__cause__ = OSError()
    for error, unread in ((outage, True), (FolderTakenError("why"), True), (CheckpointError("why"), False)):
        archiver.folder.take.side_effect = error
        assert archiver.open(Past("job"), Fallback(), bool) == Fallback(error="why", unread=unread)


def test_the_parts_of_an_incomplete_checkpoint_are_reported_also_if_no_other_can_be_read(archiver):
    archiver.folder.incomplete = {SAVED: [range(2), range(4, 6)]}
    archiver.folder.take.side_effect = [Checkpoint("name", OLD, (range(8),), "seed"), CheckpointError("why")]
    for older in (OLD, None):
        found = archiver.open(Past("job"), Fallback(), bool)
        assert (found.saved, found.incomplete) == (older, ((SAVED, Part(0, 2)), (SAVED, Part(4, 6))))


def test_a_part_is_held_with_the_slots_of_its_own_ranks_until_the_state_drops_it(driver, perform):
    for nth in range(4):  # the last two are mirrors
        fill(driver.memory.reserve(nth, 1, 9).descriptor, NEXT.number, nth, {})
    for part in PARTS[1:]:
        for rank in range(2):
            perform(do.Granted(rank, NEXT.step, 0.0, 1, NEXT.number))
            assert driver.open_written(rank) == ""
        perform(do.OpenSlots(NEXT, part, 1))
    assert list(map(len, driver.held(NEXT).parts.values())) == [2, 2, 2]
    perform(state=driver.state.holding(NEXT, PARTS[3], committed=True))
    assert list(driver.held(NEXT).parts) == [range(6, 8)]

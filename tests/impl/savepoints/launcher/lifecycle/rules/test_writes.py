"""When checkpoints and backups are written, given up and deleted."""

from functools import partial
from unittest.mock import ANY

from coxless.savepoints.launcher.lifecycle import checkpoints, ending, evidence, stop
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Order, Target
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.launcher.lifecycle.transition import transition
from coxless.savepoints.machine import Saved
from tests.impl.savepoints.launcher.states import (
    ALIVE,
    NEXT,
    OLD,
    PARTS,
    SAVED,
    after,
    begins_after,
    effects,
    later,
    training,
    with_round,
)

ORDER = Order(Target.CHECKPOINT, SAVED, (PARTS[3],))
RESCUE = ORDER._replace(target=Target.RESCUE)
settled = partial(effects, checkpoints.settle)


def writing(order=ORDER, **config):
    return after(checkpoints.begin, training(checkpoints=True, **config), order)


def ended(state, seconds=0, **result):
    return after(checkpoints.ended, later(state, seconds), on.WriteEnded(1, **result))


def is_cancelled(state):
    return checkpoints.write_of(after(checkpoints.settle, state), 1).cancelled


def test_the_disk_rests_nine_times_as_long_as_a_write_has_taken():
    assert begins_after(27, ended(writing(), 3), checkpoints.is_due)
    assert begins_after(600, ended(writing(), 1001), checkpoints.is_due)
    assert begins_after(47, ended(writing(checkpoint_interval=50.0), 3), checkpoints.is_due)
    for seconds, rest in ((0, 10), (3, 27), (1001, 600)):
        assert begins_after(rest, ended(writing(), seconds, failure="full"), checkpoints.is_due)
    assert begins_after(2.5, training(checkpoints=True).with_rounds(urgent_at=1000.0), checkpoints.is_due)


def test_a_write_is_given_up_only_when_it_stands_still():
    assert begins_after(60, writing(), is_cancelled)
    assert begins_after(12, writing().with_stop(leaving_at=1000.0), is_cancelled)
    flushing = checkpoints.moved(later(writing(), 1007), on.WriteMoved(1, silent_bytes=55_000_000))
    assert begins_after(65.5, flushing, is_cancelled) and checkpoints.write_time(flushing) == 1007
    for seconds, left in ((4, 56), (6, 55), (1500, 55)):  # the launcher itself has stood still
        assert begins_after(left, transition(writing(), on.Sampled(1000.0 + seconds, ()))[0], is_cancelled)


def test_a_needed_write_is_repeated_twice_but_not_late_in_the_grace():
    state, attempts = training().with_checkpoints(order=ORDER), []
    while begun := settled(state):
        attempts.append(begun[0].number)
        state = after(checkpoints.ended, after(checkpoints.settle, state), on.WriteEnded(attempts[-1], "full"))
    assert attempts == [1, 2, 3] and state.checkpoints.retries == 0
    stopping = writing().with_stop(since=1000.0, grace=10.0).with_checkpoints(order=ORDER)
    assert begins_after(2.5, stopping, lambda it: ended(it, failure="full").checkpoints.failed)


def test_a_write_pins_the_slot_of_its_own_savepoint():
    states = [
        after(checkpoints.begin, with_round(training()), ORDER._replace(saved=each))
        for each in (OLD, SAVED._replace(), Saved(7500, 1500, 499, 8), NEXT._replace(number=9999))
    ]
    assert [each.rounds.ledger.pinned for each in states] == [None, 0, 1, None]
    assert checkpoints.moved(states[1], on.WriteMoved(1)).rounds.ledger.pinned == 0
    assert checkpoints.moved(states[1], on.WriteMoved(1, released=True)).rounds.ledger.pinned is None


def test_a_slow_write_in_the_free_slot_asks_for_room_for_a_slot_and_its_mirror():
    state = after(checkpoints.begin, with_round(training()), ORDER._replace(saved=NEXT)).with_costs(size=300)
    assert begins_after(1, state.with_rounds(next_at=0.0), lambda it: settled(it._replace(now=min(it.now, 1050))))
    assert settled(later(state.with_rounds(next_at=1005.0), 5)) == [do.MeasureRoom(1, 600)]
    assert not settled(later(state, 5)) and not settled(later(writing().with_rounds(next_at=0.0), 5))


def test_an_older_write_gives_way_unless_only_it_can_end_within_the_grace():
    state = writing(ORDER._replace(saved=OLD)).with_checkpoints(order=ORDER)
    assert begins_after(1, state, is_cancelled)
    assert begins_after(1, after(checkpoints.settle, later(state, 5)), settled)
    state = later(state, 5).with_stop(since=1003.0, grace=10.0, leaving_at=1004.0)
    assert [is_cancelled(state.with_costs(write=each)) for each in (7.0, 8.0, 9.0, 13.0, 14.0)] == [1, 1, 0, 0, 1]
    for other in ({"saved": NEXT}, {"periodic": True}, {"saved": OLD, "permanent": True}):
        waiting = later(writing(ORDER._replace(**other)).with_checkpoints(order=ORDER), 5)
        assert after(checkpoints.settle, waiting) == waiting


def test_a_finished_write_cancels_only_older_ones_to_the_same_folder():
    state, others = writing(), [ORDER._replace(), ORDER._replace(saved=NEXT), RESCUE._replace(saved=OLD)]
    for order in (ORDER._replace(saved=OLD), *others):
        state = after(checkpoints.begin, state, order)
    assert [each.order for each in checkpoints.running(ended(state))] == others


def test_only_a_commit_in_the_checkpoint_folder_makes_a_checkpoint_complete():
    assert ended(writing()).checkpoints.complete is ended(writing(RESCUE), location="x").checkpoints.complete is None
    assert ended(writing(ORDER._replace(parts=tuple(PARTS)))).checkpoints.failed
    state = ended(writing(), location="there")
    assert [checkpoints.has(state, Order(Target.CHECKPOINT, each._replace(), ())) for each in (OLD, SAVED, NEXT)] == [
        0,
        1,
        0,
    ]
    assert not checkpoints.has(state, RESCUE) and not settled(state)
    for over in (state._replace(latest=NEXT), state.with_checkpoints(fingerprinted=(7400,))):
        assert settled(over) == [do.BeginWrite(2, ORDER._replace(fingerprints=True))]
        assert not settled(over.with_checkpoints(failed=True))


def test_the_ranks_get_most_of_the_grace_to_reach_a_savepoint_and_all_of_it_to_copy():
    def leaves(state):
        return after(stop.polled, state, on.Polled((ALIVE, ALIVE))).leaving

    state = stop.requested(training(), 30.0)
    assert begins_after(24, state, leaves) and begins_after(30, state.with_facts(last=True), leaves)


def test_a_backup_begins_at_half_of_the_grace_or_when_the_checkpoint_cannot_end_in_time():
    state = stop.leave(later(stop.requested(training(checkpoints=True, backs_up=True), 15.0), 2))
    for write, seconds in ((3.0, 5.5), (13.0, 5.5), (13.5, 1)):
        assert begins_after(seconds, state.with_costs(write=write), partial(effects, stop.settle))
    assert effects(stop.settle, later(state, 6)) == [do.TellRescue(RESCUE, backup=True), do.BeginWrite(1, RESCUE)]
    assert not effects(stop.settle, later(state, 6).with_checkpoints(complete=SAVED))


def test_a_launcher_on_which_nothing_depends_leaves_within_five_seconds():
    state = after(stop.settle, stop.leave(training()._replace(copies=())))
    assert begins_after(5, state, lambda it: after(stop.settle, it).ring.phase is Phase.LEFT)
    assert begins_after(5, ending.depart(writing(), ""), partial(effects, ending.next_task))
    assert effects(stop.give_up, later(writing(), 1003)) == [do.TellWrite(ORDER, 1003, None, ANY)]


def test_a_grace_that_is_too_short_is_named_with_the_measured_times():
    def warning(**costs):
        return "".join(each.text for each in effects(stop.settle, training(checkpoints=True).with_costs(**costs)))

    assert "10.5 s (a step 3.0 s, its savepoint 0.5 s, the checkpoint 7.0 s)" in warning(
        steps=(3, 4, 5), pauses=(0.5,), write=7
    )
    assert "12.5 s (a step 10.0 s)" in warning(steps=(10, 10, 10))
    assert warning(steps=(3, 4, 5), write=7) == warning(steps=(99, 99)) == ""


def test_a_leaving_launcher_deletes_just_the_backups_that_a_checkpoint_covers():
    newer = RESCUE._replace(saved=NEXT)
    kept = {(Target.RESCUE, NEXT, PARTS[3]), (Target.CHECKPOINT, SAVED, PARTS[3])}
    state = after(checkpoints.begin, writing(RESCUE), newer).with_ring(phase=Phase.LEAVING)
    state = state.with_checkpoints(complete=SAVED, written=frozenset({*kept, (Target.RESCUE, OLD, PARTS[3])}))
    assert effects(evidence.discard_redundant_copies, state) == [do.DiscardBackup(OLD), do.DiscardBackup(SAVED)]
    for order, left in ((RESCUE, None), (newer, newer), (ORDER, ORDER)):
        done = after(evidence.discard_redundant_copies, state.with_checkpoints(order=order, bare=order))
        assert (done.checkpoints.written, done.checkpoints.order, done.checkpoints.bare) == (kept, left, left)
        assert [each.order for each in checkpoints.running(done)] == [newer]


def test_a_rescue_has_the_last_commit_and_a_round_that_is_whole_everywhere():
    state = with_round(training().holding(OLD, PARTS[3], committed=True))
    assert ending.held(state) == [RESCUE]
    for uploaded, step in ((None, 500), (OLD, 500), (Saved(7500, 1500, 499, 8), 499), (Saved(9999, 1, 1, 8), 500)):
        orders = ending.held(state.with_facts(confirmed=True).with_recovery(uploaded=uploaded))
        assert [each.saved.step for each in orders] == [step, 400]
    assert [len(ending.held(with_round(training(0, machines)))) for machines in (1, 2)] == [2, 1]


def test_a_replaced_launcher_looks_for_a_checkpoint_before_any_rescue():
    state = ending.crew_lost(with_round(training(checkpoints=True), confirmed=True), on.CrewLost("", obsolete=True))
    assert state.end.orders == (Order(Target.CHECKPOINT, NEXT, (), read_only=True), RESCUE._replace(saved=NEXT), RESCUE)

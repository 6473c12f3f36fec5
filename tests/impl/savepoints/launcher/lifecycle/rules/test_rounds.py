"""The schedule of savepoints, the answers to the ranks, and the vote."""

import math
from functools import partial
from unittest.mock import ANY

import pytest

from coxless.savepoints import machine
from coxless.savepoints.launcher.lifecycle import commits, notices, rounds
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Order, Target
from coxless.savepoints.launcher.lifecycle.notices import Halt, Status
from coxless.savepoints.launcher.lifecycle.state import Stage, Write
from coxless.savepoints.machine import NEVER
from coxless.savepoints.records import Copy
from tests.impl.savepoints.launcher.states import (
    MACHINES,
    NEXT,
    PARTS,
    SAVED,
    after,
    begins_after,
    effects,
    later,
    training,
    with_ranks,
    with_round,
)

PERMANENT = Order(Target.CHECKPOINT, SAVED, (PARTS[3],), permanent=True)


def asking(state, tick=1600, **fields):
    return after(rounds.settle, rounds.asked(state, on.Asked(1, tick, tick - 1000, **fields)))


def grants(state):
    return [each for each in effects(rounds.settle, state) if isinstance(each, do.Granted)]


def test_the_interval_follows_from_the_pause_the_mirror_and_the_failures():
    state = training().with_costs(pauses=(0.75, 0.75, 9.0), mirror_costs=(0.25,), failures=4)
    assert rounds.chosen_interval(state) == math.sqrt(2 * 1 * 800 / 4)
    assert rounds.chosen_interval(training().with_costs(pauses=(9.0,))) == 60
    assert rounds.chosen_interval(training().with_costs(pauses=(9.0, 9.0))) > 60
    assert rounds.begin(state.with_costs(failures=0), 0, moved=False).rounds.next_at == 1040
    assert rounds.is_due(rounds.begin(state, 0, moved=True))


def test_a_refused_fence_is_tried_again_ever_later_and_a_forgotten_one_is_lifted():
    state, delays = training(), []
    for tick in [NEVER] * 50 + [1500]:
        state = rounds.requested(state, notices.Request(tick))
        delays.append(state.rounds.next_at - 1000)
        assert state.rounds.retried == (tick == 1500)
    assert delays[:3] + delays[-2:] == pytest.approx([0.1, 0.15, 0.2, 2, 0.05])
    assert rounds.requested(state, notices.Request(1500)).rounds.expected == {NEVER, 1500}
    fenced = training().with_rounds(fenced_at=1000.0)
    assert rounds.due_ticks(fenced) == [0, 0] and begins_after(2, asking(fenced), grants)
    assert after(rounds.settle, later(asking(fenced), 1003)).rounds.fence_wait == 1003


def test_only_ranks_that_have_not_begun_their_copy_are_called_to_an_open_round():
    assert rounds.due_ticks(with_round(training(), [0])) == [NEVER, 1500]
    assert rounds.due_ticks(with_round(training(), [], [1])) == [1500, NEVER]
    assert rounds.due_ticks(with_round(training(), [0], phase=machine.Phase.FAILED)) == [NEVER, NEVER]


def test_a_tick_can_be_written_until_a_rank_has_passed_it_or_it_is_aborted():
    assert [rounds.can_write_at(training(), tick) for tick in (1449, 1450, 1451)] == [False, True, True]
    past = with_round(with_ranks(training(), 0, tick=1600))
    assert [rounds.can_write_at(past, tick) for tick in (1499, 1500, 1501)] == [False, True, False]
    for state in (training(), with_round(training(), phase=machine.Phase.VOTED)):
        aborts = [after(rounds.aborted, state.with_rounds(request=1500), tick, "why") for tick in (1499, 1500, 1501)]
        assert [rounds.can_write_at(each, 1500) for each in aborts] == [True, False, False]
        assert [each.rounds.request for each in aborts] == [1500, NEVER, NEVER]
    assert [(each.rounds.facts.reason, each.rounds.failures) for each in aborts] == [("", 1), ("why", 0), ("why", 0)]


def test_failed_rounds_back_off_and_warn_now_and_then():
    state, delays, out = training(), [], []
    for tick in range(40):
        state = rounds.aborted(state.with_rounds(retried=True), tick, "no room", out)
        delays.append(state.rounds.next_at - 1000)
    assert delays[:5] + delays[-1:] == pytest.approx([0, 0, 0.08, 0.16, 0.32, 60])
    assert [each.text.split()[2] for each in out] == ["6", "36"] and not state.rounds.retried
    assert after(rounds.aborted, state, 39, "").rounds.failures == 40


def test_a_round_has_the_bytes_of_all_ranks_and_the_pause_of_the_slowest():
    state = with_round(training(), [], [0, 1], last=True)
    for copied in (on.Copied(0, "", "loop", 0.5, 300), on.Copied(1, "", "loop", 0.25, 500)):
        state = rounds.copied(state, copied)
    assert (state.rounds.facts.size, state.rounds.facts.pause, state.rounds.held) == (800, 0.5, {0, 1})
    states = (after(rounds.settle, state.with_ring(name=str(start))) for start in range(20))
    assert max(each.rounds.facts.saved.number for each in states).bit_length() == 52  # 13 hex digits in a file name


def test_a_commit_takes_the_step_of_the_first_machine_and_records_its_costs():
    state = with_round(training(), pause=0.5, size=9, cost=4.0).with_costs(pauses=(1, 2, 3), mirror_costs=(1, 2, 3))
    state = state.with_rounds(fence_wait=0.25, failures=3, impatient=True, expected=frozenset({1500, 1700}))
    assert effects(rounds.commit, state, 493) == [
        do.Recount(500, 493),
        do.Committed(NEXT._replace(step=493), 1000, 9, 0.75),
    ]
    assert len(effects(rounds.commit, state, 500)) == 1
    state = after(rounds.commit, state, 493)
    own = state.rounds
    assert (state.costs.pauses, state.costs.mirror_costs) == ((2, 3, 0.75), (2, 3, 4))
    assert (own.fence_wait, own.failures, own.impatient, own.expected) == (0, 0, False, {1700})
    assert own.next_at == 1000 + rounds.chosen_interval(state)
    assert grants(later(rounds.asked(state, on.Asked(1, 1600, 600, wanted=False)), 1002)) == [do.Granted(1, 593, 1002)]
    assert grants(later(rounds.asked(state, on.Asked(1, 1600, 600)), 1002)) == [do.Granted(1, 593, 1002, 0, ANY)]


def test_a_request_is_served_by_the_first_boundary_from_its_tick_on():
    state = training().with_rounds(before_error=1600, expected=frozenset({1500, 1600, 1700}), last_from=1600)
    served = [asking(state, tick, wanted=False).rounds for tick in (1599, 1600, 1601)]
    assert [each.before_error for each in served] == [1600, NEVER, NEVER]
    assert [each.facts.last for each in served] == [False, True, True]
    assert [each.expected for each in served] == [{1600, 1700}, {1600, 1700}, {1700}]
    assert asking(training(), 1449).rounds.ledger.round is None


def test_a_rank_waits_for_its_slot_once_and_longer_for_the_final_savepoint():
    state = with_round(training())
    assert begins_after(10, asking(state), grants) and begins_after(60, asking(state, final=True), grants)
    assert effects(rounds.settle, later(asking(state), 10))[0].text.startswith("rank 7 goes on without")
    assert not asking(after(rounds.settle, later(asking(state), 10))).rounds.waiting
    assert not grants(later(asking(state.with_facts(stage=Stage.MATCHED), final=True), 999))
    urgent = asking(state.with_rounds(urgent_at=1000.0))
    assert begins_after(1, urgent, lambda it: after(rounds.settle, it).rounds.facts.reason)


def test_a_savepoint_waits_until_a_permanent_checkpoint_is_being_written():
    state = training().with_checkpoints(order=PERMANENT)
    assert begins_after(10, asking(state), partial(effects, rounds.settle)) and not grants(later(asking(state), 99))
    assert not asking(state.with_checkpoints(writes=(Write(1, PERMANENT._replace(), 0, 0),))).rounds.waiting
    assert not asking(state.with_rounds(urgent_at=999.0)).rounds.waiting
    assert effects(rounds.commit, with_round(state), 500)[1] == do.TellWrite(PERMANENT, 0, None, ANY)


def test_a_rank_that_comes_to_no_savepoint_is_named_after_a_minute_and_100_steps():
    state = with_round(training(), [0])
    assert begins_after(60, with_ranks(state, 0, step=601), partial(effects, rounds.settle))
    assert not effects(rounds.settle, later(with_ranks(state, 0, step=600), 61))
    (warning,) = effects(rounds.settle, later(with_ranks(state, 0, step=1700), 61))
    assert "rank 7 does not come to one while others have made 1200 steps" in warning.text


def test_a_machine_mirrors_the_one_before_it_only_at_the_same_tick_and_place():
    state = with_round(training(), place="loop 2")
    (expect,) = effects(commits.next_task, state)
    assert expect == do.Send("start 5", notices.Expect(1500), MACHINES[2])

    def answered(*whole):
        return after(commits.task_ended, state, expect, on.TaskDone(Status(0, False, True, whole, False, (), False, 0)))

    assert answered(1499, "loop 2") == answered(1501, "loop 2") == state
    assert [answered(1500, f"loop {n}").rounds.facts.reason for n in (1, 2, 3)] == [rounds.APART, "", rounds.APART]
    (pull,) = effects(commits.next_task, answered(1500, "loop 2"))
    state = after(commits.task_ended, later(state, 1004), pull, on.TaskDone())
    assert state.costs.mirror == 1004 and state.copies[-1] == Copy(NEXT, (PARTS[3], PARTS[2]), committed=False)


def test_only_the_mirror_of_a_last_savepoint_is_tried_again():
    def failed(state):
        return after(commits.task_ended, state, None, on.TaskFailed("cut"))

    state = with_round(training().with_costs(mirror=7.0), last=True)
    assert begins_after(0.5, failed(state), partial(effects, commits.next_task))
    assert begins_after(67, state, lambda it: failed(it).rounds.facts.reason)
    assert failed(state.with_facts(last=False)).rounds.facts.reason == "cut"


def test_an_abort_is_repeated_until_all_have_heard_it():
    state = rounds.fail(with_round(training()), "why")
    (abort,) = effects(commits.next_task, state)
    assert abort.notice == notices.Abort(1500, "why")
    assert effects(commits.next_task, after(rounds.aborted, state, 1500, "why")) == [do.NotCommitted(500, "why")]
    state = after(rounds.aborted, after(commits.next_task, state), 1500, "why")
    unheard = after(commits.task_ended, state, abort, on.TaskFailed(""))
    assert effects(commits.next_task, unheard) == [do.Vote(ok=False, runs=True)]
    assert begins_after(0.1, unheard.with_ring(doomed=False), lambda it: effects(commits.next_task, it) == [abort])


def test_the_vote_after_a_halt_waits_a_second_for_its_notice():
    state = training().with_training(halt=Halt(), halted_at=1000.0).with_control(untold=Halt())
    assert begins_after(1, state, lambda it: effects(commits.next_task, it) == [do.Vote(ok=False)])


def test_only_the_first_savepoint_of_a_period_is_permanent():
    state = training(checkpoints=True, keep_every=150)
    assert [state.is_permanent(step) for step in (299, 401, 449, 450, 700)] == [False, False, False, True, True]


def test_nothing_is_voted_on_before_all_ranks_have_written():
    assert not effects(commits.next_task, with_round(training(), [0])) + effects(commits.next_task, training())


def test_a_launcher_that_has_missed_a_decision_keeps_its_copy_without_committing_it():
    state = after(commits.next_task, with_round(training()).holding(NEXT, PARTS[2], committed=False))
    outvoted, missed = (on.Decided(on.Decision(False, not away, missed=away), None) for away in (False, True))
    assert effects(commits.next_task, after(commits.task_ended, state, state.ring.task, outvoted)) == [
        do.Vote(ok=True, number=7500)
    ]
    assert effects(commits.task_ended, state, state.ring.task, missed) == [
        do.DetachSlots(),
        do.NotCommitted(500, rounds.ENDED),
    ]
    assert after(commits.task_ended, state, state.ring.task, missed).copies == state.copies
    assert not effects(commits.missed, training())


def test_no_further_savepoint_is_due_while_one_is_under_way():
    state = training().with_rounds(next_at=1000.0)
    assert list(map(rounds.is_due, (state, state.with_rounds(request=1500), with_round(state)))) == [True, False, False]

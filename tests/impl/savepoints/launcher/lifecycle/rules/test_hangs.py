"""When a rank or a task counts as hung."""

from dataclasses import replace
from functools import partial

from coxless.savepoints import faults, machine
from coxless.savepoints.faults import Fault
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle import hangs, notices, tasks
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.state import Phase
from tests.impl.savepoints.launcher.states import (
    ALIVE,
    MACHINES,
    NEXT,
    PARTS,
    TRAINS,
    after,
    begins_after,
    effects,
    later,
    plan_of,
    training,
    with_ranks,
    with_round,
)

POLLED = on.Polled((ALIVE, ALIVE))


def of_rank_1(state, polled=POLLED):
    return next(each for each in hangs.evidence(state, polled) if each.rank == 1)


def starting(state, **plan):
    return state._replace(ranks=(TRAINS, on.RankStatus()), now=900.0).with_ring(start=plan_of(**plan))


def test_the_last_three_steps_and_the_first_set_up_are_timed():
    state = training()
    for tick, seconds in enumerate([2, 3, 5, 1007], 1451):
        state = hangs.observed(with_ranks(later(state, seconds), 0, tick=tick), POLLED)
    assert hangs.observed(with_ranks(later(state, 1), 0, tick=1454), POLLED).costs.steps == (3, 5, 1007)
    assert state.starts.set_up == 102
    assert [each.moved_at for each in state.group.times] == [2017, 1000]
    assert hangs.observed(starting(training()), POLLED).starts.set_up == 0


def test_a_stopped_rank_hangs_after_the_timeout_of_its_collectives_or_ten_minutes():
    polled = on.Polled((ALIVE, ALIVE._replace(stopped=True)))
    state = hangs.observed(training(), polled)
    assert begins_after(600, state, lambda it: of_rank_1(it, polled).hangs)
    assert begins_after(45, state, lambda it: of_rank_1(it, replace(polled, timeout=45)).hangs)
    assert of_rank_1(later(state, 1700), polled).hangs == "has been stopped for 1700 s"


def test_a_rank_that_only_waits_stalls_later_than_the_one_that_it_waits_for():
    state = training(stall_timeout=20.0)
    assert begins_after(20, state, lambda it: of_rank_1(it).hangs)
    assert begins_after(20, state, lambda it: of_rank_1(it, replace(POLLED, stalled=(7,))).hangs)
    assert begins_after(40, state, lambda it: of_rank_1(it, replace(POLLED, stalled=(6,))).hangs)
    waits = on.Polled((ALIVE, ALIVE._replace(waited=5)))
    assert begins_after(25, state, lambda it: of_rank_1(hangs.observed(it, waits)).hangs)
    assert begins_after(2, hangs.observed(later(state, 21), waits), lambda it: of_rank_1(it).hangs)


def test_a_process_that_cannot_exit_counts_as_ended_after_a_minute():
    for finished, code in ((False, -9), (True, 0)):
        polled = on.Polled((ALIVE, ALIVE._replace(exiting=True, finished=finished)))
        state = hangs.observed(training(), polled)
        assert [of_rank_1(later(state, each), polled).code for each in (59.9, 60, 1001)] == [None, code, code]


def test_a_signalled_rank_has_the_grace_for_its_savepoint():
    state = hangs.observed(with_ranks(training(grace=7.0), 1, signalled=1), POLLED)
    assert state.rounds.last_wanted and begins_after(7, state, lambda it: of_rank_1(it).signalled)
    assert of_rank_1(state.with_rounds(last_taken=True)).signalled


def test_a_pause_outlasts_its_prompt_by_three_seconds():
    state = hangs.observed(training(), replace(POLLED, was_suspended=True))
    assert begins_after(3, state, lambda it: not hangs.is_paused(it))


def test_an_overdue_set_up_names_the_rank_that_is_least_likely_to_wait():
    state = starting(training(0, 1), machines=1, set_up=80.0)
    assert begins_after(80, state, lambda it: after(hangs.overdue, it, POLLED)[1])
    state = later(state, 90)
    assert after(hangs.overdue, state, POLLED)[1] == Fault(
        1, "has not ended its set-up within 80 s", ("set-up", 400), hung=True, lateness=3
    )
    both = state._replace(ranks=(on.RankStatus(attached=True), on.RankStatus()))
    _, fault = after(hangs.overdue, both, POLLED)
    assert fault.rank == 1 and fault.reason.endswith("compare their stacks")
    assert after(hangs.overdue, both, on.Polled((ALIVE._replace(stopped=True), ALIVE)))[1].rank == 0


def test_a_slow_resume_is_named_and_gets_as_long_as_the_job_has_run():
    state = with_ranks(starting(training(), machines=2, set_up=80.0, uptime=300.0), 1, past_set_up=1)
    (warning,) = effects(hangs.overdue, later(state, 81), POLLED)
    assert warning.text.startswith("rank 7 has not resumed after 80 s") and warning.text.endswith("hung after 380 s")
    assert begins_after(380, state, lambda it: after(hangs.overdue, it, POLLED)[1])
    _, fault = after(hangs.overdue, later(state, 9).with_training(halt=Halt(overdue=True)), POLLED)
    assert fault.lateness == 4 and "resume within 9 s, and may be waiting" in fault.reason
    first = with_ranks(starting(training(setup_timeout=5.0)), 1, past_set_up=1)
    assert "hung" not in effects(hangs.overdue, later(first, 999), POLLED)[0].text


def test_ranks_that_have_loaded_wait_until_nobody_has_read_for_30_seconds():
    state = training().with_group(loads=(1,), loaded_at=990.0, any_read_at=1000.0)
    assert [hangs.awaits_readers(state, rank) for rank in (0, 1)] == [False, True]
    assert not hangs.awaits_readers(state.with_group(loads_passed=2))
    assert begins_after(30, state, lambda it: not hangs.awaits_readers(after(hangs.settle, it)))


def test_a_task_that_stands_still_is_named_and_then_given_up():
    state = after(tasks.begin, training().with_ring(phase=Phase.PREPARING), do.CheckFolder("job"))
    assert begins_after(60, state, partial(effects, tasks.settle))
    assert effects(tasks.settle, later(state, 60))[0].text.endswith("60 s for the checkpoint folder")
    assert begins_after(600, state, tasks.is_interrupted)
    assert begins_after(30, state.with_ring(task=do.CheckFolder("job", joins=True)), tasks.is_interrupted)
    assert not tasks.is_interrupted(later(state.with_ring(task=do.Vote(ok=True)), 9999))


def test_a_mirror_is_given_up_with_its_round_or_its_start():
    for task in (do.Pull(NEXT, PARTS[2], MACHINES[2], 1), do.Send("", notices.Expect(1500))):
        state = after(tasks.begin, training(), task)
        assert not tasks.is_interrupted(with_round(state))
        ended = state, with_round(state, phase=machine.Phase.FAILED), with_round(state).with_training(halt=Halt())
        assert all(map(tasks.is_interrupted, ended))
    assert not tasks.is_interrupted(state.with_ring(task=do.Send("", notices.Abort(1500, ""))))


def test_an_abort_without_a_message_is_an_effect_of_the_stall_of_another_rank():
    for code, stalled, excused in (
        (-6, (6,), True),
        (-6, (7,), False),
        (-6, (), False),
        (-9, (6,), False),
        (1, (6,), False),
    ):
        assert bool(of_rank_1(training(), on.Polled((ALIVE, on.Process(code)), stalled=stalled)).raised) == excused


def test_the_end_of_a_tracked_process_counts_whatever_its_wrapper_returns():
    def seen(code, tracked, **fields):
        return of_rank_1(training(), on.Polled((ALIVE, on.Process(code, tracked_code=tracked, **fields))))

    killed = faults.KILLED_BEHIND_A_WRAPPER
    for wrapper in (None, 0, 137):
        reasons = [faults.first_cause([seen(wrapper, code)], 0).reason for code in (killed, 3)]
        assert reasons == ["was killed behind its wrapper", "has ended with code 3"]
        assert seen(wrapper, 0).code == seen(wrapper, killed, finished=True).code == wrapper

"""How the ranks of a machine end, and who is blamed."""

from dataclasses import replace
from unittest.mock import ANY

from coxless.savepoints.faults import OF_A_COLLECTIVE, Fault
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle import group
from coxless.savepoints.launcher.lifecycle.notices import Halt
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Phase, RankTimes
from coxless.savepoints.records import Ending, Failure, Outcome, Past, Trial
from tests.impl.savepoints.launcher.lifecycle.world import BUG, CLOSED, TIMED_OUT
from tests.impl.savepoints.launcher.states import (
    ALIVE,
    after,
    begins_after,
    effects,
    later,
    plan_of,
    training,
    with_round,
)

DEAD = on.Process(-9)
POLLED, GONE = on.Polled((ALIVE, ALIVE)), on.Polled((DEAD, DEAD))
FAULT = Fault(1, "has raised", ("ValueError",), "its traceback", lateness=1)


def raised(error):
    return replace(POLLED, raised=((1, error),))


def ending(fault=FAULT, **config):
    return training(**config).with_group(phase=GroupPhase.ENDING, since=1000.0, fault=fault)


def ends_after(seconds, state, polled):
    state = after(group.polled, state, polled)
    return begins_after(seconds, state, lambda it: after(group.polled, it, polled).group.phase is GroupPhase.ENDING)


def test_the_blame_waits_for_last_words_and_for_the_cause_of_a_closed_connection():
    assert ends_after(0.2, training(), on.Polled((ALIVE, on.Process(1))))
    assert ends_after(3, training(), replace(POLLED, raised=((0, CLOSED), (1, CLOSED))))


def test_a_savepoint_that_the_failed_rank_has_written_gets_time_to_complete():
    costs = {"pauses": (0.25,), "mirror": 3.5}
    assert ends_after(2 + 5 + 7, with_round(training().with_costs(**costs)), raised(BUG))
    assert ends_after(1 + 5 + 7, with_round(training(0, 1).with_costs(**costs), [1]), raised(BUG))
    assert after(group.polled, with_round(training(), [0]), raised(BUG)).group.phase is GroupPhase.ENDING


def test_a_timeout_tells_all_machines_which_rank_of_the_job_has_seen_it():
    assert after(group.polled, training(), raised(TIMED_OUT)).control.untold == Halt(rank=7, timeout=TIMED_OUT)
    state = after(group.polled, training().with_training(halt=Halt(rank=3, timeout=TIMED_OUT)), POLLED)
    assert "(rank 3 has raised" in after(group.polled, later(state, 6), POLLED).group.fault.reason


def test_a_quit_debugger_ends_the_job():
    assert "debugger of rank 7" in after(group.polled, training(), raised(BUG._replace(kind="BdbQuit"))).fatal


def test_in_a_trial_the_other_machines_get_as_long_as_the_start_has_run():
    state = training().with_ring(past=Past("job", trial=Trial("", (), 0)))
    halts = [after(group.polled, state.with_group(began=at), raised(BUG)).control.untold for at in (999, 975, 490)]
    assert [each.linger for each in halts] == [10, 25, 60]
    assert after(group.polled, training(), raised(BUG)).control.untold.linger == 0
    assert ends_after(25, training().with_training(halt=halts[1], halted_at=1000.0), POLLED)


def test_a_file_error_gets_its_remedy_only_in_a_step_that_has_run_before():
    def has_remedy(**starts):
        state = after(group.polled, training().with_starts(**starts), raised(BUG._replace(kind="FileExistsError")))
        return "files are not rolled back" in state.group.fault.reason

    assert has_remedy(begun=2, steps=450) and has_remedy(begun=3, steps=451)
    assert not has_remedy(begun=2, steps=449) and not has_remedy(begun=1, steps=450)


def test_a_hung_rank_prints_its_stacks_before_it_is_killed():
    state = training(stall_timeout=20.0).with_group(times=(RankTimes(1450, 999.0), RankTimes(1450, 970.0)))
    assert effects(group.polled, state, POLLED) == [do.Kill(0), do.DumpStacks(1, "it has made no step for 20 s")]
    state = after(group.polled, state, POLLED)
    assert state.group.idle_since == 970
    assert begins_after(0.2, state, lambda it: do.Kill(1) in effects(group.polled, it, POLLED))


def test_only_the_culprit_gets_time_to_end():
    assert effects(group.polled, ending(), raised(BUG)) == [do.Kill(0)]
    assert effects(group.polled, ending(FAULT._replace(lateness=OF_A_COLLECTIVE)), raised(BUG))[1] == do.Kill(1)
    assert begins_after(2, ending(), lambda it: do.Kill(1) in effects(group.polled, it, raised(BUG)))


def test_a_process_that_survives_sigkill_is_named_and_then_abandoned():
    polled = on.Polled((DEAD, on.Process(pids=tuple(range(1, 12)))))
    state = after(group.polled, ending(), polled)
    assert begins_after(10, state, lambda it: effects(group.polled, it, polled))
    assert effects(group.polled, later(state, 10), polled)[0].text.startswith("rank 7 (pid 1, 2, 3, 4, 5, 6, 7, 8) has")
    assert begins_after(60, state, lambda it: do.Abandon(1) in effects(group.polled, it, polled))


def test_a_failure_is_reported_with_its_rank_in_the_job_and_a_drill_costs_no_restart():
    assert effects(group.polled, ending(), GONE)[-1] == do.Charge(1)
    state = after(group.charged, ending(FAULT._replace(reason="x" * 2000)), 4.0)
    assert state.starts.failure == Failure("", 7, "x" * 1000, ANY, 1, 4.0, 450, 1449)
    assert (state.starts.steps, state.starts.overrun, state.starts.was_interrupted) == (450, 0, True)
    drilled = after(group.polled, training(), replace(GONE, drilled=True))
    assert drilled.starts.failure == Failure("", 6, "was killed by --drill", step=450)
    hung = after(group.charged, ending(Fault(1, "", ("set-up",), hung=True), setup_timeout=9.0), 0.0).starts
    assert hung.failure.advice.endswith("--setup-timeout") and hung.overrun == 9


def test_the_next_start_keeps_its_backoff():
    plan = plan_of(delay=6.0, rendezvous_port=99)
    state = ending().with_group(phase=GroupPhase.DUE).with_ring(start=plan).with_starts(begun=3, blamed=True)
    assert begins_after(6, state, lambda it: effects(group.polled, it, GONE))
    assert effects(group.polled, later(state, 6), GONE) == [do.StartRanks(("127.0.0.1", 99), True, 1)]
    starts = after(group.polled, later(state, 6), GONE).starts
    assert (starts.begun, starts.blamed) == (4, False)
    assert [effects(group.polled, later(state, 6).with_starts(begun=n), GONE)[0].again for n in (0, 1)] == [False, True]


def test_only_a_failed_job_shows_the_traceback_of_its_culprit():
    state = ending().with_group(phase=GroupPhase.DOWN).with_ring(phase=Phase.LEFT).with_starts(blamed=True)
    for outcome, shown in ((Outcome.FAILED, (7, "its traceback")), (Outcome.STOPPED, None), (Outcome.FINISHED, None)):
        result = Ending(outcome)
        assert effects(group.polled, state.with_end(result=result), GONE) == [do.EndRanks(result, shown)]

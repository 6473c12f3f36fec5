"""`check_code` excuses a run only if time has changed what the code did, and passes only what it has checked."""

import re
import time
from itertools import cycle
from pathlib import Path

import pytest

from coxless_model.runs import code_trace
from coxless_model.runs.code_trace import Fault
from coxless_traces import UncheckableCodeError, check_code
from coxless_traces.simulation.own_code.excuses import AHEAD, GAVE_UP, MISSED_THE_END, STORE_LOST
from coxless_traces.simulation.own_code.job import Job
from coxless_traces.simulation.own_code.program import Program
from coxless_traces.simulation.own_code.properties import AGREEMENT, FORWARD, NO_ERROR, PROGRESS
from coxless_traces.simulation.own_code.runner import Runner
from coxless_traces.simulation.own_code.search import under_the_faults_of
from tests.traces.simulation.own_code import programs, timed_programs
from tests.traces.simulation.own_code.test_check_code import EXAMPLES, RESTART, elsewhere, failure  # noqa: F401

pytestmark = pytest.mark.slow
IN_RANK_0, DROPS = {"store_in_rank_0": True}, {"drops_late_ranks": True}


def run_of(code, *faults, **job):
    runner = Runner(Job(Program(code), **{"ranks": 2, "restarts": 0, "iterations": 3} | job))
    with runner.installed():
        return runner.run(faults)


@pytest.mark.parametrize(
    ("name", "call", "broken"),
    [
        ("logs_the_time", 1, AGREEMENT),
        ("steps_by_an_event", 1, AGREEMENT),
        ("steps_by_the_clock", 1, AGREEMENT),
        ("polls_for_a_stop", 1, AGREEMENT),
        ("polls_for_a_stop_by_the_clock", 1, AGREEMENT),
        ("steps_in_a_pool", 1, AGREEMENT),
        ("reuses_its_keys_beside_a_heartbeat", 3, AGREEMENT),
        ("joins_once", 24, AGREEMENT),
        ("loses_an_arrival", 2, PROGRESS),
        ("returns_from_a_deadlock", 2, PROGRESS),
        ("polls_in_a_deadlock", 2, NO_ERROR),
        ("deadlocks_after_a_timeout", 0, PROGRESS),
    ],
)
def test_a_flaw_that_time_has_not_caused_is_not_excused(name, call, broken):
    trace = run_of(getattr(timed_programs, name), Fault(1, call, "delay", 14_000), **DROPS).trace()
    assert trace.broken == broken and re.search("No longer wait would|also happens if no timeout", trace.wrong)


SOUND = {
    "drops_by_a_deadline": AHEAD,
    "drops_by_counting": AHEAD,
    "drops_after_three_tries": AHEAD,
    "drops_by_missed_beats": AHEAD,
    "waits_for_a_future": GAVE_UP,
    "backs_off": GAVE_UP,
    "polls_in_the_background": GAVE_UP,
    "has_a_watchdog": GAVE_UP,
    "exits_on_a_timeout": GAVE_UP,
}


@pytest.mark.parametrize(("name", "excuse"), SOUND.items())
def test_what_a_timeout_has_caused_is_excused(name, excuse):
    run = run_of(getattr(timed_programs, name), Fault(1, 2, "pause", 40_000), drops_late_ranks=excuse == AHEAD)
    assert run.violation is None and list(run.excuses.used) == [excuse]


@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("counts_a_retry", 3),
        ("counts_a_retry_and_lists_all", 3),
        ("retries_the_barrier_of_the_store", 1),
        ("drops_after_three_tries", 2),
    ],
)
def test_a_rank_that_passes_the_barrier_alone_fails_and_the_failure_names_the_option(name, call):
    trace = run_of(getattr(timed_programs, name), Fault(1, call, "delay", 40_000)).trace()
    assert trace.broken == AGREEMENT and "add --drops-late-ranks" in trace.wrong


def test_the_option_is_not_offered_for_a_missing_barrier():
    wrong = run_of(timed_programs.logs_the_time, Fault(1, 1, "delay", 14_000)).trace().wrong
    assert wrong.endswith("also happens if no timeout expires during a fault")


def test_no_option_excuses_a_participant_that_counts_twice():
    assert "counts twice" in run_of(timed_programs.lists_a_retry, Fault(1, 0, "delay", 14_000), **DROPS).trace().wrong


def test_participants_say_by_themselves_that_a_rank_is_dropped():
    code = f"{EXAMPLES}/with_coxless.py:train"
    calls = run_of(code).ranks[1].marks[1]  # before it enters its second iteration
    run = run_of(code, Fault(1, calls - 1, "pause", 40_000))
    assert run.violation is None and list(run.excuses.used) == [AHEAD]


@pytest.mark.parametrize("name", ["retries_with_its_own_key", "retries_one_iteration_behind"])
def test_an_idempotent_retry_needs_no_excuse(name):
    for call in (2, 3):
        run = run_of(getattr(timed_programs, name), Fault(1, call, "delay", 40_000))
        assert (run.violation, run.excuses.used) == (None, {}) and run.ranks[0].timeouts


def test_a_search_finds_a_retry_that_counts_twice_and_its_trace_keeps_the_option():
    assert not failure(timed_programs.counts_a_retry, max_examples=40).drops_late_ranks
    run_of(timed_programs.counts_a_retry, Fault(1, 3, "delay", 40_000), **DROPS).trace().write(Path("run.json"))
    again = under_the_faults_of(code_trace.read("run.json"), f"{timed_programs.__file__}:counts_a_retry")
    assert again.drops_late_ranks and not again.broken


@pytest.mark.long
@pytest.mark.parametrize(("name", "ranks"), list(zip([*SOUND, "stops_after_a_time"], cycle([3, 2]))))
def test_sound_code_with_timeouts_passes_a_whole_search(name, ranks):
    bounds = {"ranks": ranks, "max_examples": 300, "drops_late_ranks": SOUND.get(name) == AHEAD}
    assert check_code(getattr(timed_programs, name), **bounds).startswith("None of 300 runs failed")


def test_a_rank_may_give_up_after_a_last_sleep_that_outlasts_the_delay():
    run = run_of(timed_programs.backs_off, Fault(1, 1, "delay", 9_589))
    assert run.violation is None and list(run.excuses.used) == [GAVE_UP]


def test_a_search_finds_a_missing_barrier_although_the_code_reads_a_clock():
    assert failure(timed_programs.logs_the_time, max_examples=30).broken == AGREEMENT


def test_a_job_that_ends_after_a_fixed_time_has_not_given_up():
    run = run_of(timed_programs.stops_after_a_time, Fault(1, 1, "delay", 40_000))
    assert (run.violation, run.excuses.used) == (None, {}) and max(each.number for each in run.entries) == 0


def test_a_restart_after_the_end_of_the_job_is_excused_by_name():
    def train(store, rank, size):
        for number in range(2):
            store.barrier(f"{number}", size)
            yield number
        store.wait(["never"] if store.add(f"ends of {rank}", 1) > 1 else [])
        store.num_keys()

    def resumes(store, rank, size):
        yield from (each for each in train(store, rank, size) if not store.check([f"ends of {rank}"]))

    run = run_of(resumes, Fault(1, 6, "crash", 1000), restarts=1)
    assert run.violation is None and list(run.excuses.used) == [MISSED_THE_END]


def test_the_verdict_names_each_bound_and_counts_the_runs():
    verdict = check_code(programs.starts_from_zero, ranks=3, iterations=2, max_delay=7, max_examples=25)
    assert verdict.splitlines() == [
        "None of 25 runs failed, which is no proof.",
        "Bounds: ranks 3, crashes 0, restarts 0, delays of 7 s in all, and a store that never fails.",
        "Faults struck before store calls, in the first 2 iterations, in 3 runs up to iteration 12. "
        "24 runs had a delay, and 0 a crash.",
        "0 runs were excused.",
    ]


def slow_and_without_a_barrier(store, rank, size):
    return timed_programs.without_a_barrier(lambda: (time.sleep(100), store.add("steps", 1)))


def yields_once(store, rank, size):
    yield store.add("number", 0)


@pytest.mark.parametrize(
    ("code", "bounds", "message"),
    [
        (slow_and_without_a_barrier, {}, "agreement was never checked, since an iteration takes 100 s"),
        (yields_once, {}, "it enters only one iteration"),
        (programs.starts_from_zero, {"max_seconds": 1e-9}, "no run had a delay"),
        (timed_programs.drops_by_a_deadline, IN_RANK_0 | DROPS, "the store never ended"),
        (programs.restartable, {"crashes": 1, "max_delay": 0, "max_seconds": 1e-9}, "no run had a crash"),
    ],
)
def test_code_of_which_a_property_was_never_checked_does_not_pass(code, bounds, message):
    with pytest.raises(UncheckableCodeError, match=f"has not passed: {message}"):
        check_code(code, max_examples=5, **bounds)


def test_a_lower_bound_on_delays_is_taken_as_true_and_the_verdict_says_what_follows():
    assert "without any barrier passes too" in check_code(slow_and_without_a_barrier, max_delay=5, max_examples=5)


def test_some_runs_have_their_faults_where_numbers_get_two_digits():
    trace = failure(timed_programs.resumes_by_comparing_bytes, **RESTART, max_examples=100)
    assert trace.wrong.endswith("enters iteration 9 after iteration 10")


def test_rank_0_may_exit_with_the_store_before_another_has_left_the_barrier():
    example = f"{EXAMPLES}/store_in_rank_0.py"
    trace = failure(f"{example}:train", **IN_RANK_0, max_examples=20)
    assert trace.broken == NO_ERROR and "DistNetworkError" in trace.wrong
    check_code(f"{example}:train", max_examples=20)
    check_code(f"{example}:leaves_last", **IN_RANK_0, max_examples=40)


def test_rank_0_keeps_the_store_while_its_exit_handlers_run():
    check_code(timed_programs.waits_at_exit, **IN_RANK_0, max_examples=40)


def test_after_a_crash_of_the_store_a_rank_may_give_up_but_not_hang():
    crash = Fault(0, 2, "crash", 1)
    run = run_of(programs.starts_from_zero, crash, restarts=1, **IN_RANK_0)
    assert run.violation is None and list(run.excuses.used) == [STORE_LOST]
    assert run_of(timed_programs.takes_a_lost_store_for_a_timeout, crash, **IN_RANK_0).trace().broken == PROGRESS


def test_a_checkpoint_outlasts_a_restart_but_not_the_run_and_real_files_stay_as_they_are():
    Path("first").write_text("0")
    Path("checkpoints").mkdir()
    Path("checkpoint0").write_text("0")
    run = run_of(timed_programs.saves_a_checkpoint, Fault(1, 4, "crash", 1), restarts=1)
    assert run.violation is None and [each.number for each in run.entries if each.restarts][:2] == [1, 2]
    assert run_of(timed_programs.saves_too_seldom, Fault(0, 6, "crash", 1), restarts=1).trace().broken == FORWARD
    assert Path("checkpoint0").read_text() == "0"
    assert sorted(map(str, Path().rglob("*"))) == ["checkpoint0", "checkpoints", "first"]

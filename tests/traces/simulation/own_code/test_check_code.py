"""`check_code` finds the flaws of flawed programs, passes sound ones, and refuses what it cannot simulate."""

import linecache
import os
import random
import re
import sys
import threading
import time
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path

import pytest
from torch.distributed import PrefixStore, TCPStore

from coxless_model.runs.code_trace import Fault
from coxless_traces import CodeFailure, UncheckableCodeError, check_code
from coxless_traces.simulation.own_code import guards, search
from coxless_traces.simulation.own_code.excuses import GAVE_UP
from coxless_traces.simulation.own_code.job import Job
from coxless_traces.simulation.own_code.program import Program
from coxless_traces.simulation.own_code.properties import AGREEMENT, FORWARD, NO_ERROR, NO_SKIP, PROGRESS
from coxless_traces.simulation.own_code.replay import first_difference
from coxless_traces.simulation.own_code.runner import Runner
from tests.traces.simulation.own_code import programs

EXAMPLES = Path(__file__).parents[4] / "examples" / "own_code"
RESTART = {"crashes": 1, "restarts": 1}
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def real_store():
    return TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


def failure(code, **bounds):
    """The trace of the failure, which a real TCPStore has confirmed."""
    with pytest.raises(CodeFailure) as caught:
        check_code(code, **bounds)
    assert first_difference(caught.value.trace, real_store()) is None
    return caught.value.trace


@pytest.mark.parametrize(
    ("code", "bounds", "broken", "faults"),
    [
        (programs.adds_twice, {}, NO_SKIP, []),
        (programs.waits_for_nobody, {}, AGREEMENT, ["delay"]),
        (programs.reads_too_early, {}, NO_ERROR, ["delay"]),
        (programs.starts_from_zero, {**RESTART, "max_examples": 40}, FORWARD, ["crash"]),
        (programs.starts_from_zero, {"crashes": 1, "max_examples": 20}, PROGRESS, ["crash"]),
    ],
)
def test_a_flaw_is_found_and_shrunk_to_the_faults_that_it_takes(code, bounds, broken, faults):
    trace = failure(code, **bounds)
    assert (trace.broken, [each.kind for each in trace.faults]) == (broken, faults)


@pytest.mark.parametrize(
    ("code", "bounds"),
    [
        (programs.restartable, {**RESTART, "max_examples": 20}),
        (programs.polls_in_its_step, {"max_examples": 2}),
        (programs.times_its_sleeps, {"max_delay": 0, "max_examples": 1}),
        (programs.uses_the_standard_library, {"max_examples": 5}),
        (f"{EXAMPLES}/with_coxless.py:train", {**RESTART, "max_examples": 15}),
        pytest.param(programs.counts_its_sleeps, {"max_examples": 2}, marks=pytest.mark.long),
    ],
)
def test_sound_code_passes(code, bounds):
    assert check_code(code, **bounds).startswith(f"None of {bounds['max_examples']} runs failed")


def test_a_timeout_fails_only_beyond_its_bound_and_the_failure_names_the_delay():
    check_code(programs.drops_the_slow, max_delay=4.9, max_examples=30)
    with pytest.raises(CodeFailure, match=r"It takes delays of 5\.\d+ s in all"):
        check_code(programs.drops_the_slow, max_examples=30)


def test_a_long_delay_excuses_running_ahead_unless_participants_or_a_property_forbid_it():
    def numbers_only(store, rank, size):
        yield from (number for number, _ in programs.drops_the_slow(store, rank, size))

    def in_step(history):
        entered = {(each.rank, each.number) for each in history.entries}
        return all((1 - rank, number - 1) in entered for rank, number in entered if number)

    def broken(train, *properties):
        runner = Runner(Job(Program(train), 2, restarts=0, iterations=3, properties=properties, drops_late_ranks=True))
        with runner.installed():
            return runner.run([Fault(1, 0, "pause", 11_000)]).trace().broken

    assert broken(numbers_only) == ""
    assert broken(programs.drops_the_slow) == AGREEMENT and broken(numbers_only, in_step) == "in_step"


def test_a_timeout_that_counts_polls_expires_after_the_sum_of_its_sleeps():
    trace = failure(programs.takes_over_after_200_polls, iterations=1, max_examples=200)
    [delay] = trace.faults
    assert 200 * 50 < delay.milliseconds < 11_000
    assert any(re.search(r"\(2\d\d earlier repeats of this call are not shown\)", line) for line in trace.lines())


def test_a_delay_that_is_cut_short_is_the_run_of_a_shorter_delay():
    runner = Runner(Job(Program(programs.restartable), ranks=2, restarts=0, iterations=3))
    with runner.installed():
        cut = runner.run([Fault(0, 1, "delay", 60_000)], budget=300)
        assert cut.struck == [Fault(0, 1, "delay", 500)] and runner.run(cut.struck).events == cut.events


def test_a_search_says_that_it_has_cut_delays_short(monkeypatch):
    monkeypatch.setattr(search, "BUDGET", 100)
    assert "a delay or a downtime was cut short" in check_code(programs.restartable, **RESTART, max_examples=15)


def test_a_rank_that_polls_for_ever_is_stuck_and_the_failure_says_where_the_run_was_cut(monkeypatch):
    monkeypatch.setattr("coxless_traces.simulation.own_code.runner.THOROUGH", 2_000)
    with pytest.raises(CodeFailure, match=r"enters no iteration in 11 s\. The run is cut short there"):
        check_code(programs.polls_for_ever)


def test_a_rank_that_gives_up_on_a_long_delay_is_no_failure_but_is_reported():
    verdict = check_code(programs.gives_up_after_five_seconds, max_examples=30)
    assert re.search(rf"(\d+) runs were excused:\n  \1, because {GAVE_UP}. In one, .* with DistStoreError", verdict)


def test_a_timeout_within_coxless_counts_as_giving_up_too():
    runner = Runner(Job(Program(f"{EXAMPLES}/with_coxless.py:train"), ranks=2, restarts=1, iterations=3))
    with runner.installed():
        run = runner.run([Fault(0, 0, "pause", 10_400), Fault(1, 0, "crash", 10_288)])
    assert run.violation is None and "StoreUnreachableError" in run.excuses.used[GAVE_UP]


def test_a_user_without_a_key_gets_none_from_the_simulations_random_numbers(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    assert check_code(f"{EXAMPLES}/with_coxless.py:train", max_examples=1).startswith("None of")
    assert not (tmp_path / "config").exists()


def test_a_crash_runs_no_handler_and_no_finally():
    def each_rank_ends_once(history):
        return all(history.store.get(f"ends of {rank}", b"1") == b"1" for rank in range(2))

    check_code(programs.catches_everything, **RESTART, properties=[each_rank_ends_once], max_examples=10)


def test_a_wait_keeps_other_threads_off_its_connection_as_in_torch():
    with pytest.raises(CodeFailure, match=r"another thread waits on this connection. `store.clone\(\)`"):
        check_code(programs.shares_its_connection)


def test_the_store_answers_as_a_real_one():
    replies = []

    def train(store, rank, size):
        replies[:] = programs.use_the_whole_store(store)
        yield 1

    check_code(train, ranks=1, max_examples=1)
    assert replies == programs.use_the_whole_store(real_store())


def test_a_property_of_the_users_sees_the_yields_and_the_store():
    def stops_at_two(history):
        assert history.store.get("number") != b"3", f"after {history.entries[-1].number}"

    trace = failure(programs.restartable, properties=[stops_at_two])
    assert trace.broken == "stops_at_two" and trace.wrong.startswith("after 2")


def test_quiet_iterations_are_left_out_of_the_steps_that_are_shown():
    trace = failure(programs.starts_from_zero, properties=[lambda history: len(history.entries) < 30])
    lines = list(trace.lines())
    assert len(lines) < 20 < len(trace.events) and "Steps 1 to 78: without a fault" in lines[0]


def test_a_mistake_in_a_property_is_raised_as_it_is():
    with pytest.raises(KeyError, match="nothing"):
        check_code(programs.restartable, properties=[lambda history: history.store["nothing"]])


@pytest.mark.parametrize(
    ("function", "message"),
    [
        ("raises", r"programs.py:\d+ in raises: rank 0 raises without any fault.*KeyError"),
        ("raises_in_a_helper", r"^programs.py:\d+ in raises, called from programs.py:\d+ in raises_in_a_helper: rank"),
        ("returns", "is no plain generator"),
        ("yields_text", "the code yields 'one'"),
        ("ignores_the_store", "makes no call of the store"),
        ("remembers", r"programs.py:\d+ in remembers: the code is not deterministic"),
        ("connects", r"programs.py:\d+ in connects: the code opens a TCPStore"),
        ("spins", r"programs.py:\d+ in spins: the code has computed for 0.3 s without a store call"),
        ("reads_a_pipe", r"programs.py:\d+ in reads_a_pipe: the code has waited in the kernel for 0.3 s"),
        ("makes_a_pool", "makes a pool of `multiprocessing`: use ThreadPoolExecutor"),
        ("selects", "waits in `select`"),
        ("prefixes_a_wrapper", "puts a PrefixStore over its own Wrapper"),
        ("remembers_within_a_long_value", r"it did set\('a', 'x+…x+<1>y+… .*, and then set\('a', 'x+…x+<3>y+…"),
        ("absent", "has no function absent"),
    ],
)
def test_code_that_cannot_be_checked_gets_one_error(function, message, monkeypatch, tmp_path):
    monkeypatch.setattr(guards, "SPINS", 0.3 if function == "spins" else guards.SPINS)
    monkeypatch.setattr(guards, "BLOCKS", 0.3 if function == "reads_a_pipe" else guards.BLOCKS)
    with pytest.raises(UncheckableCodeError, match=message):
        check_code(f"{programs.__file__}:{function}")
    assert not list(tmp_path.glob("*.json"))


def test_the_real_process_is_as_before():
    def seen():
        classes = dict(vars(PrefixStore)), dict(vars(threading.Thread)), dict(vars(datetime))
        return time.sleep, os.environ, threading.Lock, random.getstate(), sys.modules[programs.__name__], classes

    before = seen()
    check_code(programs.uses_the_standard_library, max_examples=1)
    assert seen() == before and programs.STEPS == 0 and abs(datetime.now().timestamp() - time.time()) < 60


def test_each_call_of_the_naive_design_names_the_line_that_makes_it():
    trace = failure(f"{EXAMPLES}/naive.py:train")
    assert trace.broken == FORWARD
    calls = [each for each in trace.events if each.kind == "call"]
    for each in calls:
        line = int(re.fullmatch(r"naive.py:(\d+) in \w+", each.where)[1])
        assert f"store.{each.what}(" in linecache.getline(f"{EXAMPLES}/naive.py", line)
    assert len(calls) > 20


@pytest.mark.long
def test_each_repair_of_the_naive_design_gets_further():
    two_winners = failure(f"{EXAMPLES}/naive.py:own_keys", drops_late_ranks=True)
    assert {each.rank for each in two_winners.events if "increment_global_iteration" in each.where} == {0, 1}
    check_code(f"{EXAMPLES}/naive.py:one_winner", max_delay=2, max_examples=200)
    dead_winner = failure(f"{EXAMPLES}/naive.py:one_winner", **RESTART, max_examples=300, drops_late_ranks=True)
    assert dead_winner.broken == PROGRESS and "crash" in [each.kind for each in dead_winner.faults]
    check_code(f"{EXAMPLES}/naive.py:one_write", **RESTART, drops_late_ranks=True)


@pytest.mark.long
@pytest.mark.parametrize("bounds", [RESTART, {"ranks": 3, "crashes": 2, "restarts": 1, "max_examples": 300}])
def test_the_loop_on_coxless_passes_a_whole_search(bounds):
    assert check_code(f"{EXAMPLES}/with_coxless.py:train", **bounds).startswith("None of")


@pytest.mark.long
@pytest.mark.parametrize(
    "function",
    ["torch_barrier", "torch_synchronize"]
    + ["nvidia_barrier", "nvidia_reentrant_barrier"] * bool(find_spec("nvidia_resiliency_ext")),
)
def test_the_barriers_of_others_do_what_the_page_says(function):
    code = f"{EXAMPLES}/barriers.py:{function}"
    check_code(code, ranks=3)
    if "reentrant" in function:
        check_code(code, **RESTART)
    else:
        assert "crash" in [each.kind for each in failure(code, **RESTART).faults]

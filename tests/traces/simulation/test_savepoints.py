"""Savepoints on several simulated machines: the runs reach each case, and notice a launcher that breaks a promise."""

import sys
from itertools import count, islice

import pytest
from click.testing import CliRunner

from coxless.savepoints.launcher.drivers.cluster.transfer import Transfers
from coxless.savepoints.launcher.lifecycle import blame, commits, control, evidence, planning
from coxless_traces.cli.simulate_command import simulate
from coxless_traces.savepoints.simulation.presets import Line
from coxless_traces.simulation.faults import Fault
from coxless_traces.simulation.run import Outcome
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup
from tests.traces.simulation.apart import apart
from tests.traces.simulation.mutants import Mutant

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="savepoints need Linux")]

THREE = Setup(3, loop="savepoints")
PAIRS = Setup(4, "etcd", "savepoints", hosts=2)
PLAIN = Line(outside_store=True, step=0.4, checkpoints=False)


def job(*faults: Fault, setup: Setup = THREE, large: bool = False, nth: int = 0, **flags) -> Task:
    wanted, lines = PLAIN._replace(**flags, size=large), map(Line.with_outside_store, count())
    seeds = (seed for seed, line in enumerate(lines) if line._replace(size=bool(line.size)) == wanted)
    return Task(next(islice(seeds, nth, None)), setup, faults[-1].at + 1.0, faults)


def struck(kind: str, lasts: float = 1.0, **how) -> Task:
    return job(Fault(8.0, kind, 1, lasts), **how)


def run_all(tasks: list[Task]) -> list[Outcome]:
    return [each.run() for each in tasks]


LARGE = {"large": True, "step": 4.0, "checkpoints": True, "setup": THREE._replace(ranks=2)}
CASES = {
    "a killed launcher": (struck("kill supervisor"), {"resume from a mirror", "finish"}),
    "a late replacement": (struck("lose host", 19.0, elastic=True, setup=PAIRS), {"shrink", "growth", "finish"}),
    "no replacement": (struck("lose host", 30.0, elastic=True, undeclared=True), {"shrink", "finish"}),
    "a spot notice": (struck("notice", every=None, step=0.1, short=1), {"hand-over", "finish"}),
    "two levels of calls": (struck("notice", every=None, setup=THREE._replace(ranks=12)), {"hand-over", "finish"}),
    "SIGTERM to all": (struck("preempt", checkpoints=True), {"hand-over", "finish"}),
    "a hung rank": (struck("hang"), {"finish"}),
    "a broken machine": (struck("break host"), {"broken machine left out", "finish"}),
    "a bug of one rank": (struck("bug"), {"bug reported"}),
    "a cut link": (struck("cut host", 40.0), {"cut-off machine left out", "finish"}),
    "a machine that wakes up": (struck("freeze host", 40.0), {"replaced launcher ended", "finish"}),
    "a lost mirror": (struck("kill neighbours", checkpoints=True), {"resume of an older checkpoint", "finish"}),
    "all is lost": (struck("kill all"), {"loss reported"}),
    "a lost mirror at the end": (
        Task(405109, THREE, 30.0, (Fault(6.075, "kill neighbours", 2, 22.258, message=-1),)),
        {"lost last checkpoint reported"},
    ),
    "an empty store": (struck("lose store"), {"finish"}),
    "a notice at a real size": (job(Fault(20.0, "notice", 1, 1.0), **LARGE), {"hand-over", "finish"}),
    "SIGTERM to all at a real size": (job(Fault(20.0, "preempt", 1, 1.0), **LARGE), {"hand-over", "finish"}),
    "a loss at a real size": (job(Fault(20.0, "lose host", 1, 1.0), **LARGE), {"resume from a mirror", "finish"}),
}


@pytest.mark.long_after_first
@pytest.mark.parametrize("case", CASES)
def test_a_fault_has_its_outcome(case: str) -> None:
    task, expected = CASES[case]
    outcome = apart(task.run)
    assert (outcome.wrong, sum(outcome.faults.values())) == ([], 1)
    assert expected <= outcome.reached.keys()


@pytest.mark.long
def test_random_faults_strike_within_the_protocol_and_break_no_promise() -> None:
    outcomes = apart(run_all, [Task(seed, THREE if seed % 4 else PAIRS, 20.0) for seed in range(24)])
    assert {each.seed: each.wrong for each in outcomes if each.wrong} == {}
    phases = {f"fault in {each}" for each in ("a mirror's pull", "a vote", "a commit", "a recovery")}
    assert phases <= {case for each in outcomes for case in each.reached}


@pytest.mark.long
def test_a_savepoint_that_fails_by_uneven_inputs_does_not_fail_the_next_ones() -> None:
    setups = THREE._replace(ranks=2), THREE, PAIRS._replace(store="tcp")
    outcomes = apart(run_all, [Task(seed, setup, 15.0, ()) for seed in (9, 44, 110, 175, 2207) for setup in setups])
    assert [each.wrong for each in outcomes] == [[]] * len(outcomes)
    assert any("no savepoint at step" in line for each in outcomes for line in each.log)


@pytest.mark.long
def test_a_machine_that_has_counted_more_steps_does_not_warn_of_unsaved_ones() -> None:
    outcome = apart(struck("finish", every=1, short=0, checkpoints=True).run)
    assert (outcome.wrong, outcome.reached["finish"]) == ([], 1)
    assert [line for line in outcome.log if "the ranks have come to step" in line] == []


@pytest.mark.long
def test_a_fetch_outlasts_a_link_that_loses_calls() -> None:
    """The schedule decides how many attempts fail, so it goes through the seeds until one has five."""

    def failed_attempts(nth: int) -> int:
        task = job(Fault(8.0, "kill supervisor", 1, 1.0), Fault(10.0, "lose calls", 1, 30.0), setup=PAIRS, nth=nth)
        outcome = apart(task.run)
        assert (outcome.wrong, outcome.reached["finish"]) == ([], 1)
        return sum("cannot get ready" in line for line in outcome.log)

    assert any(failed_attempts(nth) >= 5 for nth in range(10))


@pytest.mark.long
def test_a_machine_that_comes_back_after_the_end_does_not_train_again() -> None:
    faults = Fault(5.0, "partition", 1, 60.0), Fault(22.0, "finish", 0, 0.0)
    outcome = apart(job(*faults, setup=THREE._replace(ranks=2), elastic=True, checkpoints=True).run)
    assert outcome.wrong == []
    assert "the others have finished without it" in outcome.log[-2] and "exit code" in outcome.log[-1]


@pytest.mark.long
def test_a_seed_gives_the_same_run_each_time() -> None:
    task = struck("notice", every=None, setup=PAIRS)
    first, second = apart(task.run), apart(task.run)
    assert first == second
    assert first.reached["hand-over"] == 1


PLANTED = {
    "no mirror": (commits.mirror_of, "current is None", "True", "a killed launcher", "no good cause"),
    "equal sizes count as equal bytes": (
        *(Transfers._pieces_of, "_digest(next(image.cut(each.offset, each.nbytes)), buffer)", "''"),
        *("a killed launcher", "has other bytes"),
    ),
    "no last savepoint": (
        *(control._task, "state.rounds.last_wanted", "False"),
        *("a notice at a real size", "SIGTERM has lost"),
    ),
    "a forgotten commit": (planning._fall_back, "fallback.progress", "None", "all is lost", "from step 0"),
    "a doubted checkpoint": (
        *(evidence.unconfirmed_result, "is_confirmed(state, last)", "False"),
        *("a lost mirror", "no good cause: the training has finished"),
    ),
    "no trial": (blame.judge, "set(suspects) <= set(trial.suspects)", "True", "a bug of one rank", "is left out"),
}
"""Each has a function, its text, the replacement, the case that shows it, and the words of the complaint."""


def complaints_of(name: str) -> list[str]:
    function, old, new, case, _ = PLANTED[name]
    task = CASES[case][0]
    with Mutant(function, old, new, lambda _: task).applied():
        return task.run().wrong


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED)
def test_a_planted_bug_is_found(name: str) -> None:
    assert PLANTED[name][-1] in "".join(apart(complaints_of, name))


@pytest.mark.long
def test_the_command_says_which_cases_it_has_reached() -> None:
    result = CliRunner().invoke(simulate, ["--loop", "savepoints", "--seeds", "1", "--ranks", "2"])
    assert result.exit_code == 0, result.output
    assert "reached: " in result.output


def test_the_model_is_not_asked_to_judge_these_runs() -> None:
    result = CliRunner().invoke(simulate, ["--loop", "savepoints", "--validate"])
    assert result.exit_code == 2
    assert "leave out --validate" in result.output

"""The model of savepoints holds with crashes at every point, and needs each of its guards."""

from functools import cache

import pytest
from click.testing import CliRunner
from hypothesis import settings

from coxless_model import hypothesis_machine
from coxless_model.checker.liveness import check_liveness
from coxless_model.checker.results import Verdict
from coxless_model.checker.search import DEADLOCK, explore, goal_of
from coxless_model.cli.commands import check
from coxless_model.runs.claims import properties
from coxless_model.runs.opening import open_trace
from coxless_model.savepoints.machine.ledger import GUARDS
from coxless_model.savepoints.machine.state import Budgets
from coxless_model.savepoints.machine.system import Savepoints

long = pytest.mark.long
ONE_TICK = Savepoints(2, 1, Budgets(crashes=2, failed_votes=1, store_losses=1))
TWO_TICKS = Savepoints(2, 2, Budgets(crashes=1, failed_votes=1))
THREE_TICKS = Savepoints(2, 3, Budgets(crashes=1))
ALONE = Savepoints(1, 3, Budgets(crashes=1, stalls=1))
SEARCHED = (ONE_TICK, ALONE, TWO_TICKS, THREE_TICKS, Savepoints(2, 2, Budgets(vetoes=2)))
BOUNDS = {
    "other_slot": ALONE,
    "await_unpin": ALONE,
    "read_first": ALONE,
    "await_final": ALONE,
    "wait_if_ahead": TWO_TICKS,
    "skip_if_behind": TWO_TICKS,
    "skip_if_closed": TWO_TICKS,
    "await_writers": TWO_TICKS,
}
"""For the mutants that need more than one tick. Within each of these bounds the intact model holds."""


def mutant(guard):
    return BOUNDS.get(guard, ONE_TICK)._replace(missing=guard)


@cache
def counterexample_without(guard):
    system = mutant(guard)
    wanted = DEADLOCK if GUARDS[guard] == "L1" else GUARDS[guard]
    (found,) = explore(system, symmetry=True, properties=[wanted]).counterexamples
    return goal_of(system, found)


def bounds(system):
    return f"{system.ranks}x{system.ticks}-" + "".join(map(str, system.budgets))


@pytest.mark.slow
@pytest.mark.parametrize(
    "system", [*SEARCHED[:2], *(pytest.param(each, marks=long) for each in SEARCHED[2:])], ids=bounds
)
def test_every_property_holds_and_every_situation_is_reached(system):
    result = explore(system, symmetry=True)
    assert result.verdict is Verdict.HOLDS
    assert all(result.reached.values())


def test_the_searched_bounds_allow_all_situations():
    allowed = {each.name for system in SEARCHED for each in system.situations}
    assert allowed == {each.name for each in Savepoints(2, 3, Budgets(*[2] * len(Budgets._fields))).situations}
    assert allowed >= {
        "a crash during a write",
        "a crash during a resume",
        "a crash between vote and decision",
        "a failed round",
        "a wait for the pinned slot",
    }


@long
def test_every_fair_run_ends_although_the_launcher_never_has_to_give_up_a_round():
    for system in (ALONE, Savepoints(2, 2, Budgets(crashes=1))):
        assert check_liveness(system).verdict is Verdict.HOLDS


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("guard", GUARDS)
def test_without_a_guard_its_property_is_violated(guard):
    assert counterexample_without(guard).property == GUARDS[guard]


def test_each_property_has_a_mutant():
    assert set(GUARDS.values()) == set(properties(Savepoints()))


def test_a_launcher_that_asks_may_start_for_each_rank_leaves_the_slow_one_waiting_for_its_own_write():
    end = counterexample_without("choose_once").trace.states[-1]
    assert end.shared.start.unanswered and not end.shared.start.unanswered & end.shared.ledger.round.whole


def test_hypothesis_finds_a_mutant(tmp_path):
    with pytest.raises(hypothesis_machine.CounterexampleError) as error:
        hypothesis_machine.check(Savepoints(3, missing="other_slot"), settings(hypothesis_machine.FIND), tmp_path)
    assert error.value.property == "P3"


@pytest.mark.slow
def test_check_takes_bounds_and_a_mutant_and_saves_a_trace_that_opens(tmp_path):
    intact = CliRunner().invoke(
        check, ["savepoints", "--ranks", "1", "--iterations", "1", "--crashes", "1", "--liveness"]
    )
    assert intact.exit_code == 0
    assert "bounds: 1 rank, 1 iteration\nfaults: at most 1 crash; no other kind" in intact.output
    assert CliRunner().invoke(check, ["savepoints:await-all", "-o", str(tmp_path)]).exit_code == 1
    (path,) = tmp_path.iterdir()
    trace = open_trace(str(path))
    assert (trace.system, trace.file.broken) == (Savepoints(missing="await_all"), "P1")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [(["savepoints:await_al"], "did you mean await_all"), (["savepoints", "--hangs", "1"], "knows no hangs")],
)
def test_check_says_what_it_does_not_know(arguments, message):
    result = CliRunner().invoke(check, arguments)
    assert result.exit_code == 2
    assert message in result.output

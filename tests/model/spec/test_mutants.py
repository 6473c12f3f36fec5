"""Each guard of the hardened protocol is needed: without it the model finds a violation, and which one."""

import inspect
import re
from pathlib import Path

import pytest

from coxless_model.checker.liveness import check_liveness
from coxless_model.checker.results import Verdict
from coxless_model.checker.search import explore
from coxless_model.checker.system import violations
from coxless_model.runs import itf
from coxless_model.spec import hardened as hardened_steps
from coxless_model.spec import process, recovery, sickness
from coxless_model.spec.environment import hardened
from coxless_model.spec.mutants import EQUIVALENT, MUTANTS, Mutant, by_name, mutant
from tests.model.runs.test_corpus import COMMITTED

Case = tuple[int, int, int, tuple[tuple[str, int], ...]]

SAFETY = [each for each in MUTANTS if not each.liveness]
LIVENESS = [each for each in MUTANTS if each.liveness]


@pytest.mark.slow
@pytest.mark.parametrize("which", MUTANTS, ids=lambda which: which.name)
def test_the_property_of_a_guard_is_lost_without_it(which: Mutant) -> None:
    """Its stored trace shows that. tests/model/runs/test_corpus.py checks that the search finds this very trace."""
    trace = itf.read(COMMITTED / "mutants" / f"{which.name}.itf.json")
    assert (trace.system, trace.broken) == (mutant(which), which.killed_by)
    last = itf.executed(trace.system, trace).states[-1]
    assert which.liveness or which.killed_by in dict(violations(trace.system, last))


@pytest.mark.long
@pytest.mark.parametrize("which", LIVENESS, ids=lambda which: which.name)
def test_with_it_there_is_progress_within_the_same_bounds(which: Mutant) -> None:
    whole = hardened(which.ranks, which.iterations, min_ranks=which.min_ranks, missing=(), **which.budgets)
    assert check_liveness(whole).verdict is Verdict.HOLDS


def within() -> list[Case]:
    """The bounds within which the mutants are killed, but for those whose runs are all within another."""
    cases = {(m.ranks, m.iterations, m.min_ranks, tuple(sorted(m.budgets.items()))) for m in SAFETY}
    return sorted(a for a in cases if not any(a[:3] == b[:3] and {*a[3]} < {*b[3]} for b in cases))


@pytest.mark.long
@pytest.mark.timeout(2400)  # the largest search passes the campaign's 900 s on a busy machine
@pytest.mark.parametrize("case", within(), ids=str)
def test_with_every_guard_the_same_bounds_hold(case: Case) -> None:
    """So the mutant dies of what it lacks, and not of its bounds."""
    ranks, iterations, min_ranks, budgets = case
    assert (
        explore(hardened(ranks, iterations, min_ranks, missing=(), **dict(budgets)), symmetry=True).verdict
        is Verdict.HOLDS
    )


def test_every_property_is_broken_by_some_mutant() -> None:
    """None of them is vacuous: for each there is a step less that breaks it."""
    properties = {*(f"S{number}" for number in range(1, 10)), "L1", "L2", "L3", "L4"}
    assert {which.killed_by for which in MUTANTS} >= properties and len(MUTANTS) >= 25


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("which", EQUIVALENT, ids=lambda which: which.name)
def test_an_equivalent_mutant_survives(which: Mutant) -> None:
    assert explore(mutant(which), symmetry=True).verdict is Verdict.HOLDS


def test_every_guard_in_the_protocol_has_a_mutant_and_the_other_way_round() -> None:
    modules = (hardened_steps, process, recovery, sickness)
    source = "".join(Path(inspect.getfile(module)).read_text() for module in modules)
    quoted = set(re.findall(r'"(\w+)"', " ".join(re.findall(r"guards\(([^()]*)\)", source))))
    assert quoted == {each.guard for each in (*MUTANTS, *EQUIVALENT)}


def test_an_unknown_mutant_is_refused() -> None:
    with pytest.raises(ValueError, match="no mutant 'nothing'; there are compare_set, "):
        by_name("nothing")

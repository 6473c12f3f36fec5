"""The promises of the proof are those of the search: what breaks one there breaks it here."""

from pathlib import Path

import pytest

from coxless_model.proof.concrete import first, follow
from coxless_model.proof.ties.conformance import broken_promises
from coxless_model.runs import itf
from coxless_model.spec.mutants import MUTANTS, Mutant

RUNS = Path(__file__).parents[4] / "traces" / "mutants"
NOT_COMPARED = {
    "spare_the_register": "The proof calls it S1 that an iteration is decided again after the register was deleted.",
    "stand_down": "To the proof this is a step that never happens, and no promise.",
    "add_once": "Somebody is counted twice, which no state of the proof can express.",
    "fresh_count": "Somebody is counted twice, which no state of the proof can express.",
    "timeout_decides_nothing": "Somebody is counted twice, which no state of the proof can express.",
    "content_addressed": "A list is not named by its content, which no state of the proof can express.",
}
COMPARED = [
    each
    for each in MUTANTS
    if "S1" <= each.killed_by <= "S8" and "store_losses" not in each.budgets and each.guard not in NOT_COMPARED
]


@pytest.mark.slow
@pytest.mark.parametrize("which", COMPARED, ids=lambda which: which.name)
def test_the_run_of_a_mutant_breaks_the_same_promise(which: Mutant) -> None:
    trace = itf.read(RUNS / f"{which.name}.itf.json")
    system = which.system
    run = itf.executed(system, trace)
    seen = [first(system)]
    for action, state in zip(run.actions, run.states[1:], strict=True):
        seen.append(follow(seen[-1], action, state))
    assert which.killed_by in {name.split()[0] for name in broken_promises(system, *seen[-2:])}
    assert broken_promises(system, *seen[:2]) == ()

"""What the search finds when a transfer writes in place, and its guards are gone."""

import pytest

from coxless_model.checker.search import explore
from coxless_traces.conformance.data_parallel.system import ONE_FAULT, Training
from coxless_traces.conformance.data_parallel.world import SCRIPTS, Machine
from tests.conformance.data_parallel.test_mutants import without

TWO_FAULTS = ONE_FAULT._replace(crashes=2, failed_votes=2, in_all=2)


def found(machine, script, budgets, violated):
    system = Training(2, 2, budgets, machine=machine, scripts=[each for each in SCRIPTS if each.name == script])
    (counterexample,) = explore(system, properties=[violated]).counterexamples
    return counterexample.wrong


@pytest.mark.slow
def test_a_transfer_that_writes_into_a_holder_is_found():
    holders = Machine(may_overwrite=lambda state, *_: state.holds)
    assert "which holds the state" in found(holders, "a final test and save", ONE_FAULT, "T4")


@pytest.mark.long
@pytest.mark.parametrize(
    ("guard", "script"),
    [
        ("state.plan.source.position > start_over_until -> True", "a loop that may start over"),
        ("state.freshness is Freshness.FRESH -> True", "a plain loop"),
    ],
    ids=["fresh", "stale"],
)
def test_a_transfer_that_tears_the_replica_from_which_the_job_would_go_on_is_found(guard, script):
    wrong = found(without(f"may_overwrite: {guard}"), script, TWO_FAULTS, "T4")
    assert "could go on, had a transfer not torn a replica" in wrong

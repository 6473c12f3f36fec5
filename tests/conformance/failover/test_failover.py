"""The model of the store's failover holds and needs each of its guards, and the library takes the same steps."""

import random
from collections import Counter

import pytest
from click.testing import CliRunner

from coxless_model.checker.results import Verdict
from coxless_model.checker.search import explore
from coxless_model.checker.system import Invariant, successors, violations
from coxless_model.cli.commands import check
from coxless_model.cli.picture import picture
from coxless_model.failover.state import DUTIES, GUARDS, Budgets
from coxless_model.failover.system import FAULTS, Failover
from coxless_traces.cli.hypothesis_command import hypothesis
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.failover.lockstep import FailoverLockstep
from coxless_traces.conformance.job_runs import replayed
from tests.model.test_savepoints import bounds

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
long = pytest.mark.long
SMALL = (Failover(2, 3, Budgets(link_faults=1)), Failover(2, 3, Budgets(crashes=1, leaves=1, restarts=1)))
LARGER = (
    Failover(2, 3, Budgets(link_faults=1, restarts=1)),
    Failover(2, 2, Budgets(crashes=1, link_faults=1, restarts=1)),
    Failover(2, 3, Budgets(hangs=1, restarts=1)),
    Failover(3, 2, Budgets(link_faults=1, restarts=1)),
    Failover(3, 3, Budgets(hangs=1)),
    Failover(3, 3, Budgets(crashes=2)),
    Failover(3, 2, Budgets(leaves=2)),
    Failover(4, 2, Budgets(crashes=1)),
)


@pytest.mark.parametrize("system", [*SMALL, *(pytest.param(each, marks=long) for each in LARGER)], ids=bounds)
def test_one_part_goes_on_in_every_state_and_the_search_meets_each_situation(system):
    result = explore(system)
    assert result.verdict is Verdict.HOLDS
    assert result.reached and all(result.reached.values())


@pytest.mark.long_after_first
@pytest.mark.parametrize("guard", GUARDS)
def test_without_a_guard_its_property_is_violated_and_the_library_does_not_follow(tmp_path, guard):
    found = CliRunner().invoke(check, [f"failover:{guard}", "--property", GUARDS[guard], "-o", str(tmp_path)])
    assert found.exit_code == 1 and f"{GUARDS[guard]} is violated" in found.output
    (trace,) = map(str, tmp_path.iterdir())
    result = CliRunner().invoke(replay, [trace], catch_exceptions=False)
    assert result.exit_code == 0 and ("differs from the mutant, as it must" in result.output) == (guard not in DUTIES)
    CliRunner().invoke(picture, [trace, "-o", str(tmp_path / "run.svg")], catch_exceptions=False)
    assert "MIN is" in (tmp_path / "run.svg").read_text()


@long
def test_the_replacement_clause_needs_a_new_machine_on_both_sides_of_two_machines():
    never = [Invariant("clause", lambda state: "it applies" if state.shared.ghost.presumed_dead else None)]
    assert explore(Failover(2, 3, Budgets(link_faults=1, restarts=1)), invariants=never).verdict is Verdict.HOLDS
    (found,) = explore(Failover(2, 3, Budgets(link_faults=1, restarts=2)), invariants=never).counterexamples
    assert {"replace", "add_spare", "force"} <= {each.name for each in found.trace.actions}


def random_run(chance):
    system = Failover(chance.randint(2, 5), 12, Budgets(*(chance.randint(0, 3) for _ in Budgets._fields)))
    state = system.initial()
    while steps := list(successors(system, state)):
        alike = Counter(action.name for action, _ in steps)
        ((action, after),) = chance.choices(steps, [0.03 / alike[a.name] if a.name in FAULTS else 1 for a, _ in steps])
        assert not violations(system, after)
        yield state, action, after
        state = after


@pytest.mark.parametrize("seeds", [range(30), pytest.param(range(30, 300), marks=long)], ids=len)
def test_runs_of_up_to_five_machines_with_many_faults_hold_and_the_library_takes_their_steps(seeds):
    taken = set()
    for seed in seeds:
        run = list(random_run(random.Random(seed)))
        assert replayed(FailoverLockstep(), run) == "", seed
        taken |= {action.name for _, action, _ in run}
    assert taken >= FAULTS | {"force", "read_folder", "give_up", "commit", "checkpoint"}


@long
def test_hypothesis_reaches_every_fault_and_situation_with_the_library_in_lockstep(tmp_path):
    arguments = ["failover", "--target", "hash", "--seed", "1", "--max-examples", "10", "-o", str(tmp_path)]
    result = CliRunner().invoke(hypothesis, [*arguments, "--verbose"], catch_exceptions=False)
    assert result.exit_code == 0 and "not reached: nothing" in result.output, result.output

"""The model of several machines holds and needs each of its guards, and the library plans as it does."""

import random
from collections import Counter
from functools import cache
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from coxless.savepoints.launcher.lifecycle import planning as library
from coxless_model.checker.liveness import check_liveness
from coxless_model.checker.results import Verdict
from coxless_model.checker.search import DEADLOCK, explore, goal_of
from coxless_model.checker.system import successors, violations
from coxless_model.cli.commands import check
from coxless_model.runs.claims import properties
from coxless_model.savepoints.mirrors import planning
from coxless_model.savepoints.mirrors.state import COMMIT, FAIL, FINISH, GUARDS, LOAD, START, STOP, WAIT, Budgets
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.savepoints.mirrors.waits import GUARD_OF
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.job_runs import replayed
from coxless_traces.conformance.targets import target
from coxless_traces.savepoints.conformance.mirrors.lockstep import JobLockstep
from coxless_traces.savepoints.conformance.mirrors.plans import difference, plan_differences
from tests.model.test_savepoints import bounds

pytestmark = pytest.mark.slow
long = pytest.mark.long
ONE_FAULT = (
    Budgets(crashes=1, restarts=1),
    Budgets(suspicions=1),
    Budgets(hangs=1),
    Budgets(failed_votes=1, lost_replies=1),
    Budgets(leaves=1, restarts=1),
    Budgets(stalls=1),
)
LOSS, LEFT_BEHIND, RANK_FAILS, LOST_ABORT, _, STALL = SMALL = tuple(Mirrors(2, 2, each) for each in ONE_FAULT)
TWO_LOSSES = Mirrors(2, 2, Budgets(crashes=2, restarts=1))
WITH_ITS_MIRROR = Mirrors(3, 1, Budgets(crashes=2))
HAND_OVERS = Mirrors(3, 1, Budgets(leaves=3))
CUT_SHORT = Mirrors(2, 2, Budgets(crashes=1, leaves=1))
WAKES_ALONE = Mirrors(2, 2, Budgets(crashes=1, suspicions=1))
LOSS_IN_A_RESCUE = Mirrors(2, 2, Budgets(crashes=1, stalls=1))
LONGER = Mirrors(2, 3, Budgets(crashes=1, restarts=1, hangs=1))
LARGER = (
    *(Mirrors(3, 2, each) for each in ONE_FAULT),
    *(TWO_LOSSES, WITH_ITS_MIRROR, HAND_OVERS, CUT_SHORT, WAKES_ALONE, LOSS_IN_A_RESCUE, LONGER),
    Mirrors(3, 1, Budgets(crashes=2, restarts=1)),
    Mirrors(4, 1, Budgets(crashes=1, restarts=1)),
)
BOUNDS = {
    "only_committed": LEFT_BEHIND,
    "only_whole": WITH_ITS_MIRROR,
    "keepers_stay": HAND_OVERS,
    "ask_store": TWO_LOSSES,
    "leave_last": HAND_OVERS,
    "same_tick": LOST_ABORT,
    "detach_slots": LEFT_BEHIND,
    "manifest_last": TWO_LOSSES,
    "use_checkpoint": TWO_LOSSES,
    "drop_older": LONGER,
    "follow_no": RANK_FAILS,
    "repeat_abort": LOST_ABORT,
    "doubt_memory": WAKES_ALONE,
    "look_in_folder": CUT_SHORT,
    "rescue_held": LOSS_IN_A_RESCUE,
    "keep_rescued": WAKES_ALONE,
    **dict.fromkeys(("rescue", "confirm_upload", "confirm_exit", *GUARD_OF.values()), STALL),
}
"""For the mutants that need more than one loss."""
OF_THE_PLANNER = (
    *("only_committed", "only_whole", "two_keepers", "keepers_stay"),
    *("ask_store", "use_checkpoint", "look_in_folder", "doubt_memory"),
)


@cache
def searched(system):
    """The result, and every question that the search has put to the planner."""
    with patch.object(planning, "plan", wraps=planning.plan) as plan:
        return explore(system), {call.args[0] for call in plan.call_args_list}


@pytest.mark.parametrize("system", [*SMALL, *(pytest.param(each, marks=long) for each in LARGER)], ids=bounds)
def test_every_property_holds_every_situation_is_reached_and_the_library_makes_every_plan(system):
    result, questions = searched(system)
    assert result.verdict is Verdict.HOLDS
    assert all(result.reached.values())
    assert {difference(each, system) for each in questions} == {""}


def test_the_searched_bounds_allow_all_situations_and_each_property_has_a_mutant():
    everything = Mirrors(3, 3, Budgets(*[3] * len(Budgets._fields)))
    allowed = {each.name for system in (*SMALL, *LARGER) for each in system.situations}
    assert allowed == {each.name for each in everything.situations}
    assert set(GUARDS.values()) == set(properties(everything))


@long
@pytest.mark.parametrize("system", SMALL, ids=bounds)
def test_every_fair_run_ends(system):
    assert check_liveness(system).verdict is Verdict.HOLDS


@long
@pytest.mark.parametrize("guard", GUARDS)
def test_without_a_guard_its_property_is_violated_and_the_library_does_not_follow(guard):
    system = BOUNDS.get(guard, LOSS)._replace(missing=guard)
    (found,) = explore(system, properties=[DEADLOCK if GUARDS[guard] == "L1" else GUARDS[guard]]).counterexamples
    assert goal_of(system, found).property == GUARDS[guard]
    assert any(plan_differences(found.trace, system)) == (guard in OF_THE_PLANNER)
    if GUARDS[guard] not in ("L1", "M10"):  # those mutants only lack a step
        with target("tcp") as store:
            assert replayed(JobLockstep(system.ranks, store), found.trace.steps)


@pytest.mark.long
def test_runs_of_up_to_six_machines_with_many_faults_hold_and_the_library_makes_their_plans():
    made = Counter()
    for chance in map(random.Random, range(150)):
        system = Mirrors(chance.randint(2, 6), 4, Budgets(*(chance.randint(0, 4) for _ in Budgets._fields)))
        state = system.initial()
        while (steps := list(successors(system, state))) and any(system.fair(action) for action, _ in steps):
            weights = [1 if system.fair(a) or a.name in ("archive", "write_manifest") else 0.02 for a, _ in steps]
            ((action, state),) = chance.choices(steps, weights)
            assert not violations(system, state)
            if action.name == "plan":
                assert not difference(planning.question(state.shared, action.result), system)
                made[state.shared.plan.action] += 1
        assert state.shared.ended or not state.shared.present
    assert set(made) == {START, WAIT, LOAD, COMMIT, STOP, FAIL, FINISH}


def test_the_comparison_catches_a_library_that_ignores_the_copies_in_doubt(monkeypatch):
    def without_doubts(reports, *rest, real=library.plan):
        return real([each._replace(copies=[c for c in each.copies if c.committed]) for each in reports], *rest)

    monkeypatch.setattr(library, "plan", without_doubts)
    assert any(difference(each, LEFT_BEHIND) for each in searched(LEFT_BEHIND)[1])


@pytest.mark.long_after_first
@pytest.mark.parametrize("guard", [*GUARD_OF.values(), "other_slots", "rescue"])
def test_check_saves_the_trace_of_a_mutant_and_replay_shows_the_difference(tmp_path, guard):
    found = CliRunner().invoke(
        check, [f"mirrors:{guard}", "--stalls", "1", "-o", str(tmp_path)], catch_exceptions=False
    )
    assert found.exit_code == 1 and f"{GUARDS[guard]} is violated" in found.output
    result = CliRunner().invoke(replay, list(map(str, tmp_path.iterdir())), catch_exceptions=False)
    assert result.exit_code == 0 and "differs from the mutant, as it must" in result.output

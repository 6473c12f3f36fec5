"""A move of the protocol's store: the fence by itself, and the protocol's own steps on several stores."""

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from coxless_model import CounterexampleError, Model, ProtocolMachine, Scenario
from coxless_model.checker.results import Verdict
from coxless_model.checker.search import explore
from coxless_model.checker.system import successors, violations
from coxless_model.moves import moving
from coxless_model.moves.fencing import GUARDS, Budgets, Fencing
from coxless_model.moves.history import History
from coxless_model.registry.entry import Bounds
from coxless_model.registry.lookup import MODELS
from coxless_model.runs.mutant_runs import check_mutant
from coxless_model.runs.opening import open_trace
from coxless_model.testing.run import forget_states
from tests.model.testing.test_protocol_machine import KILLS

long = pytest.mark.long
QUICK = ("anchor", "present_only", "settle", "dead_anchor")


@pytest.mark.parametrize(
    ("ranks", "budgets", "states"),
    [
        (2, Budgets(store_losses=1), 1279),
        pytest.param(2, Budgets(store_losses=1, suspicions=1, crashes=1, stale_reads=1), 70_334, marks=long),
        pytest.param(2, Budgets(store_losses=2), 40_743, marks=long),
        pytest.param(3, Budgets(store_losses=1, suspicions=1), 225_582, marks=long),
    ],
)
def test_the_fence_holds_in_every_state(ranks, budgets, states):
    result = explore(Fencing(ranks, budgets=budgets))
    assert (result.verdict, result.states) == (Verdict.HOLDS, states) and all(result.reached.values())


@pytest.mark.parametrize("guard", [each if each in QUICK else pytest.param(each, marks=long) for each in GUARDS])
def test_each_guard_of_the_fence_is_needed(guard):
    assert check_mutant(MODELS["fencing"].mutants()[guard]).killed_by == GUARDS[guard]


def broken_by(system, story):
    """The properties that fail after the actions, each of which is named by a line of the story."""
    state = system.initial()
    for line in story.strip().splitlines():
        said = {
            f"{each.rank} {each.name} {each.result} {each.note}": after for each, after in successors(system, state)
        }
        state = next(after for words, after in said.items() if all(part.strip() in words for part in line.split("|")))
    return {name for name, _ in violations(system, state)}


RESTORED_LIST = """
    permit {0} after
    decide iteration 1 for {0} | {0 1} sign
    move_store
    0 follow to store 1, knowing iteration 0
    permit {0 2} after iteration 0 in store 1
    1 follow to store 1, knowing iteration 1
    move_store
    2 follow to store 2, knowing iteration 0
    permit {2} after iteration 0 in store 2
    decide iteration 2 for {0} in store 1
    decide iteration 3 for {0} in store 1
"""
ONLY_A_DEAD_ANCHOR = """
    permit {0} after
    decide iteration 1 for {0}
    decide iteration 2 for {0} | {0 1} sign
    decide iteration 3 for {0} | {0} sign
    permit {2} after iteration 3
    decide iteration 4 for {2} | {0 2} sign
    settle
    2 crash
    move_store
    1 follow to store 1, knowing iteration 1
    permit {1} after iteration 1 in store 1
    decide iteration 2 for {1} in store 1
"""
AND_IT_GOES_BACK = "decide iteration 3 for {1} in store 1"
AND_A_SECOND_MOVE = """settle
    0 follow to store 1, knowing iteration 3
    move_store
    1 follow to store 2, knowing iteration 1
    permit {1} after iteration 1 in store 2
    decide iteration 4 for {0} in store 1
    decide iteration 5 for {0} in store 1
"""
AN_OVERRULED_DECISION_RETURNS = """
    permit {0 1} after
    move_store
    1 follow to store 1, knowing iteration 0
    decide iteration 1 for {0 1} in store 0 | {0} sign
    permit {1} after iteration 0 in store 1
    decide iteration 1 for {1} in store 1
    move_store
    0 follow to store 2, knowing iteration 1
    1 follow to store 2, knowing iteration 1
    decide iteration 2 for {1} in store 1
    permit {0 1} after iteration 1 in store 2
    decide iteration 2 for {0 1} in store 2
"""
WIDE = Fencing(3, 5, Budgets(store_losses=2, suspicions=1, crashes=1))


def test_a_list_that_is_restored_after_the_first_permit_cannot_go_on_without_its_own():
    assert broken_by(WIDE._replace(missing="closed_per_list"), RESTORED_LIST) == {"G1"}
    with pytest.raises(StopIteration):
        broken_by(WIDE, RESTORED_LIST)


@pytest.mark.parametrize(
    ("story", "broken"),
    [
        (ONLY_A_DEAD_ANCHOR + AND_IT_GOES_BACK, "G2"),
        (ONLY_A_DEAD_ANCHOR + AND_A_SECOND_MOVE, "G1"),
        (AN_OVERRULED_DECISION_RETURNS, "G2"),
    ],
    ids=["a dead anchor", "a dead anchor and a second move", "an overruled decision"],
)
def test_each_part_of_the_move_clause_is_needed(story, broken, monkeypatch):
    assert not broken_by(WIDE, story)
    monkeypatch.setattr(History, "beyond_the_clause", lambda history: history)
    assert broken in broken_by(WIDE, story)


def training(ranks=2):
    return Scenario(ranks, protocol="moving").advance(to=2)


def test_the_ranks_that_stay_behind_decide_once_more_and_then_take_the_state_of_the_others():
    scenario = training(3).move_store().follow(2, voted=True).advance(3)
    assert (scenario.state.participants, scenario.state.taking_part) == ((2,), {0: 3, 1: 3, 2: 5})
    state = scenario.follow(0).follow(1).advance().state
    assert (state.participants, state.holders, state.faults["moves"]) == ((0, 1, 2), (2,), 1)


def test_a_saved_move_opens_again(tmp_path):
    scenario = Scenario(1, protocol="moving").advance().move_store().follow(0).advance()
    assert open_trace(str(scenario.save(tmp_path / "move.itf.json"))).run == scenario._finished()[1]


def test_a_move_that_all_follow_drops_nobody():
    state = training().move_store().follow(0).follow(1).advance(2).state
    assert (state.iteration, state.holders, state.committed) == (4, (0, 1), True)


def test_an_old_store_goes_on_only_with_the_same_members():
    scenario = training().move_store().advance().crash(1)
    with pytest.raises(ValueError, match="get no permit for iteration 4"):
        scenario.advance()
    assert scenario.follow(0).advance().state.participants == (0,)


def test_a_rank_that_was_left_out_cannot_take_the_job_to_a_new_store():
    with pytest.raises(ValueError, match="get no permit"):
        training().suspect(1).advance().move_store().follow(1).advance()


@pytest.mark.parametrize(
    ("mistake", "way_out"),
    [
        (lambda: Scenario(2).move_store(), "protocol='moving'"),
        (lambda: Model(moves=1), "protocol='moving'"),
        (lambda: training().follow(0), r"move_store\(\) first"),
        (lambda: training().lose_store(), r"call move_store\(\)"),
        (lambda: training().crash(0).move_store().follow(0, voted=True), "leave out voted"),
    ],
)
def test_a_mistake_names_the_way_out(mistake, way_out):
    with pytest.raises(ValueError, match=way_out):
        mistake()


def run_machine(folder, examples, without=()):
    class Moves(ProtocolMachine):
        model = Model(3, 5, protocol="moving", moves=2, crashes=1, restarts=1, suspicions=1, failed_votes=1)
        output = folder

    for name in without:
        setattr(Moves, name, None)

    once = settings(max_examples=examples, stateful_step_count=20, phases=[Phase.generate], database=None)
    run_state_machine_as_test(seed(1)(Moves), settings=once)


@long
@pytest.mark.timeout(600)
def test_the_guarantees_hold_in_every_state_of_two_ranks_with_a_move():
    result = explore(MODELS["moving"].system("", Bounds()), symmetry=True)
    assert (result.verdict, result.states) == (Verdict.HOLDS, 340_954) and all(result.reached.values())


@long
def test_the_state_machine_finds_two_groups_only_without_the_gate(tmp_path, monkeypatch):
    run_machine(tmp_path, 60)
    monkeypatch.setattr(moving.Server, "allows", lambda *_: True)
    forget_states()
    with pytest.raises(CounterexampleError, match="G2"):
        run_machine(tmp_path, 300, without=KILLS)
    forget_states()

"""A variant changes one step of the protocol, as a mutant of the model does."""

import pytest

from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.checker.search import explore
from coxless_model.spec.environment import hardened
from coxless_model.spec.step_table import NAMES
from coxless_traces.mapping import STEPS


def blind_write(step):
    _, key, _, proposal = step.operation
    return step.replace(operation=("set", key, proposal), reply=lambda _: proposal)


def hears(beat):
    return lambda step: step.replace(reply=lambda _: beat)


def test_every_step_of_the_mapping_can_be_changed():
    assert set(NAMES) == {row.step for row in STEPS}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variants", "guard", "iterations"),
    [({"propose_new_epoch": blind_write}, "compare_set", 1), ({"read_heartbeat": hears("silent")}, "listen", 2)],
)
def test_a_variant_fails_as_the_mutant_that_makes_the_same_change(variants, guard, iterations, tmp_path):
    expected = explore(hardened(2, iterations, missing=[guard])).counterexamples[0]
    model = Model(2, iterations, join_timeouts=0, variants=variants)
    with pytest.raises(CounterexampleError) as searched:
        model.search(output=tmp_path)
    assert (searched.value.property, searched.value.steps) == (expected.property, len(expected.trace.actions))
    assert f"{expected.property} is violated" in searched.value.path.read_text(encoding="utf-8")
    assert [each.suffix for each in tmp_path.iterdir()] == [".svg"]
    with pytest.raises(CounterexampleError):
        model.run_hypothesis(output=tmp_path)


def test_a_variant_that_changes_nothing_has_the_states_of_the_protocol():
    assert Model(2, 2, variants=dict.fromkeys(NAMES, lambda step: step)).search() == Model(2, 2).search()


@pytest.mark.long
def test_a_variant_that_waits_for_ever_fails_only_the_search_for_liveness(tmp_path):
    model = Model(2, 2, crashes=1, variants={"read_heartbeat": hears("beating")})
    assert model.search()
    with pytest.raises(CounterexampleError, match="repeat for ever") as caught:
        model.search(liveness=True, output=tmp_path)
    assert caught.value.property == "L1"
    with pytest.raises(ValueError, match="wait or loop without end"):
        Scenario(2, variants={"read_heartbeat": hears("beating")}).advance().crash(1).advance()


def test_a_variant_sees_rank_and_iteration_and_breaks_a_scenario(tmp_path):
    def late_and_blind(step):
        return blind_write(step) if (step.rank, step.iteration) == (1, 3) else step

    scenario = Scenario(2, variants={"propose_same_epoch": late_and_blind}, output=tmp_path).advance(to=3)
    with pytest.raises(CounterexampleError, match="is violated"):
        scenario.advance()
    with pytest.raises(ValueError, match="cannot hold the code of the variant of propose_same_epoch"):
        scenario.save(tmp_path / "never.itf.json")


@pytest.mark.parametrize(
    ("variants", "error", "message"),
    [
        ({"propose": blind_write}, ValueError, "unknown step 'propose'"),
        ([blind_write], TypeError, "give a dict"),
        ({"wake": "skip"}, TypeError, "the variant of wake is 'skip'"),
        ({"wake": lambda step: None}, TypeError, "the variant of wake returned None"),
        ({"wake": lambda step: step.replace(reply=1)}, TypeError, "has the reply 1"),
        ({"wake": lambda step: step.replace(operation=("put", step.operation[1], 1))}, ValueError, "has the operation"),
        ({"wake": lambda step: step.replace(operation=("set", step.operation[1]))}, ValueError, "has the operation"),
        ({"wake": lambda step: step.replace(operation=("set", "mine", 1))}, ValueError, "uses the key 'mine'"),
        ({"propose_new_epoch": hears(None)}, TypeError, "leaves the process with the reply None"),
    ],
)
def test_what_is_no_variant_is_refused_with_the_reason(variants, error, message):
    with pytest.raises(error, match=message):
        Scenario(2, variants=variants).advance()

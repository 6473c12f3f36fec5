"""`ProtocolMachine` misses no property, raises no false alarm, and takes a user's variants, properties and invariants.

tests/test_protocol.py has its main uses.
"""

import inspect
import re

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.stateful import INVARIANT_MARKER, invariant, run_state_machine_as_test

from coxless.protocol.operations import Append
from coxless_model import CounterexampleError, JobModel, Model, ProtocolMachine
from coxless_model.registry.protocols import EVERY_FAULT
from coxless_model.runs import claims
from coxless_model.runs.opening import open_trace
from coxless_model.spec.environment import Budgets
from coxless_model.spec.mutants import MUTANTS, by_name
from coxless_model.testing.event_run import RARE
from coxless_traces import Library
from coxless_traces.conformance.targets import Memory


@pytest.fixture(autouse=True)
def traces_in_a_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def machine(model, **attributes):
    """Of a Model, or of a system."""
    if hasattr(model, "initial"):
        system, model = model, Model()
        model._system = system
    return type("Machine", (ProtocolMachine,), {"model": model, **attributes})


def run(kind, **options):
    run_state_machine_as_test(kind, settings=settings(kind.TestCase.settings, **options))


def test_each_property_of_both_protocols_has_an_invariant():
    asserted = set(re.findall(r'"([SL]\d+)"', inspect.getsource(ProtocolMachine)))
    models = Model(**EVERY_FAULT), Model(protocol="naive")
    assert asserted == {each.id for model in models for each in model._system.invariants}


KILLS = {
    "all_agree_on_one_decision": ("compare_set", "S1"),
    "no_iteration_is_skipped_or_repeated": ("compare_set", "S2"),
    "the_barrier_waits_for_every_live_rank": ("founding", "S3"),
    "exactly_the_participants_train": ("membership", "S4"),
    "no_rank_goes_back": ("restore_record", "S5"),
    "one_process_speaks_for_a_rank": ("incarnation", "S6"),
    "the_decision_knows_who_holds_the_model": ("tell_holders", "S7"),
    "an_update_counts_only_if_every_step_worked": ("commit", "S8"),
    "the_last_holder_of_the_model_is_not_evicted": ("holder_evicts", "S9"),
    "no_arrival_is_overlooked": ("persist", "L2"),
    "old_keys_do_not_pile_up": ("clean_up", "L3"),
    "a_cut_link_fails_one_iteration_at_most": ("step_aside", "L4"),
    "the_job_never_hangs": ("patience", "L1"),
}
"""For each invariant, a guard without which it fails, and the property that it then reports."""


def test_each_invariant_has_a_mutant():
    invariants = {name for name, each in vars(ProtocolMachine).items() if hasattr(each, INVARIANT_MARKER)}
    others = {"your_properties_hold", "the_library_does_what_the_model_does"}  # see below
    assert invariants - KILLS.keys() == {*others, "two_groups_never_both_go_on"}  # see tests/model/test_moves.py


@pytest.mark.slow
@pytest.mark.parametrize("name", KILLS)
def test_within_the_default_bounds_each_invariant_alone_kills_its_mutant(name):
    guard, violated = KILLS[name]
    usual = ProtocolMachine.model._system
    mutated = usual._replace(setting=usual.setting._replace(missing=(guard,)))
    alone = machine(mutated, **dict.fromkeys(KILLS.keys() - {name}))
    with pytest.raises(CounterexampleError) as caught:
        run(seed(0)(alone), max_examples=300, phases=[Phase.generate])
    assert caught.value.property == violated


def test_each_fault_has_a_rule():
    usual = set(re.findall(r'"(\w+)"', " ".join(re.findall(r"allows\((.*)\)", inspect.getsource(ProtocolMachine)))))
    assert {*Budgets._fields} - usual - {budget for budget, _ in RARE.values()} == {"join_timeouts"}  # time_passes


@pytest.mark.parametrize(
    ("fault", "events"),
    [
        ("second_processes", ["second_process"]),
        ("leaves", ["leave"]),
        ("hangs", ["hang", "wake_up"]),
        ("hangs", ["hang", "restart_hung"]),
        ("link_faults", ["cut_link", "heal_link"]),
        ("wrong_blames", ["blame_itself"]),
        ("monotonic_stale_reads", ["fall_behind"]),
    ],
)
def test_a_rare_event_happens_to_the_rank_that_it_names(fault, events):
    state = machine(Model(2, 4, **{fault: 1}))()
    state.start_in(1)
    for event in events:
        state.rare_event(1, event)
        state.all_advance()
    state.teardown()
    happened = [each for each in state._run.run.actions if each.name in events]
    assert [each.name for each in happened] == events
    assert {each.result.culprit if "link" in each.name else each.rank for each in happened} == {1}


def test_a_frozen_rank_is_left_out_and_comes_back_without_the_model():
    state = ProtocolMachine()
    state.start_in(2)
    state.freeze(1)
    state.all_advance()
    assert (state.job.participants, state.job.taking_part[1]) == ((0, 2), 2)
    state.take_steps(1, 12)
    state.all_advance()
    assert (state.job.iteration, state.job.participants, state.job.holders) == (4, (0, 1, 2), (0, 2))


@pytest.mark.slow
@pytest.mark.parametrize("examples", [25, pytest.param(300, marks=pytest.mark.long)])
def test_the_protocol_raises_no_alarm_with_every_fault(examples):
    run(machine(Model(3, 3, **EVERY_FAULT)), max_examples=examples)


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_it_raises_none_within_the_bounds_of_any_mutant():
    """Or the mutation score would count false alarms."""
    for system in {each.system._replace(name="", setting=each.system.setting._replace(missing=())) for each in MUTANTS}:
        run(machine(system), max_examples=30)


def test_a_founder_that_has_no_join_timeout_left_is_no_hang():
    state = machine(Model(2, 2, crashes=1, join_timeouts=0))()
    state.crash(1)
    state.teardown()
    assert (state.job.iteration, state.job.alive) == (0, (0,))


@pytest.mark.parametrize("guard", ["patience", "suspicion"], ids=["a standstill", "a loop"])
def test_a_hang_shows_at_the_end_and_its_trace_is_a_fair_run_that_misses_the_goal(guard):
    state = machine(by_name(guard).system)()
    state.start_in(1)
    state.crash(1)
    with pytest.raises(CounterexampleError, match="rank 0 cannot go on") as caught:
        state.teardown()
    _, file, system, trace = open_trace(str(caught.value.path))
    assert (file.broken, file.loop is not None) == ("L1", guard == "suspicion")
    assert claims.objection(system, trace, "L1", file.loop) is None


def test_a_property_that_fails_only_in_the_middle_of_a_rule_is_reported():
    def all_enter_together(job):
        return len(set(job.taking_part.values())) <= 1

    state = machine(Model(2, 3, properties=[all_enter_together]))()
    state.start_in(2)
    state.all_advance()
    assert all_enter_together(state.job)
    with pytest.raises(CounterexampleError) as caught:
        state.your_properties_hold()
    assert caught.value.property == "all_enter_together"


@pytest.mark.slow
def test_an_invariant_of_the_users_is_shrunk_and_reported_with_the_steps_and_a_trace(tmp_path):
    class Mine(ProtocolMachine):
        model = Model(2, 3, crashes=1, join_timeouts=0)

        @invariant()
        def nobody_dies(self):
            assert len(self.job.alive) == 2

    with pytest.raises(AssertionError) as caught:
        run(Mine)
    lines = "\n".join(caught.value.__notes__).splitlines()
    program = [line.removeprefix("state.") for line in lines if line.startswith("state.")]
    assert program == ["start_in(iteration=0)", "nobody_dies()", "crash(rank=0)", "nobody_dies()", "teardown()"]
    (path,) = tmp_path.glob("*.itf.json")
    assert [each.name for each in open_trace(str(path)).run.actions] == ["crash"]
    assert any(path.name in line for line in lines)


def compare_and_swap(step):
    _, key, rank = step.operation
    return step.replace(operation=("compare_set", key, "", rank))


def test_a_compare_and_swap_in_the_naive_design_ends_the_race_and_shows_the_next_flaw():
    def race(variants, *operations):
        state = machine(Model(2, 1, protocol="naive", variants=variants))()
        for rank, count in ((0, 2), (1, 4), (0, 2), *operations):
            state.take_steps(rank, count)
        state.all_agree_on_one_decision()

    with pytest.raises(CounterexampleError, match="two winners"):
        race({}, (1, 2), (0, 2))
    race({"set_consensus": compare_and_swap}, (1, 2), (0, 2))
    with pytest.raises(CounterexampleError, match="two winners"):  # the winner has deleted its claim
        race({"set_consensus": compare_and_swap}, (1, 12), (0, 2))


@pytest.mark.slow
def test_a_store_that_forgets_a_signature_differs_from_the_model(monkeypatch):
    def forgetful(memory, operation):
        reply = perform(memory, operation)
        if isinstance(operation, Append):
            del memory.data[operation.key]
        return reply

    perform = Memory.perform
    monkeypatch.setattr(Memory, "perform", forgetful)
    with pytest.raises(CounterexampleError, match="the library differs from the model") as caught:
        run(machine(Model(2, 2), library=Library("memory")), phases=[Phase.generate])  # it opens the library itself
    assert "state.the_library_does_what_the_model_does()" in "\n".join(caught.value.__notes__)


@pytest.mark.parametrize(
    ("attributes", "call", "error", "words"),
    [
        ({"model": None}, None, TypeError, "model is None: give a Model"),
        ({"model": JobModel()}, None, TypeError, "give a Model"),
        ({"library": "tcp"}, None, TypeError, r"library is 'tcp': give coxless_traces.Library\('tcp'\)"),
        ({"output": 3}, None, TypeError, "output is 3"),
        ({}, ("take_steps", 2, 1), ValueError, "the rank is 2: give an integer from 0 to 1"),
        ({}, ("take_steps", 0, "3"), ValueError, "operations is '3'"),
        ({}, ("start_in", 3), ValueError, "iteration is 3: give an integer from 0 to 2"),
        ({}, ("crash", 0), ValueError, "give the Model crashes=1"),
        (
            {},
            ("_assert_holds", "S10"),
            ValueError,
            "no property 'S10', so it could never fail: name one of G1",
        ),
        ({}, ("rare_event", 0, "hnag"), ValueError, "hang"),
        ({"model": Model(protocol="naive")}, ("lose_store",), ValueError, "naive has no such fault"),
    ],
)
def test_bad_input_is_refused_with_the_way_out(attributes, call, error, words):
    with pytest.raises(error, match=words):
        getattr(machine(**{"model": Model(2, 2), **attributes})(), call[0])(*call[1:])

"""`Library` makes the calls of the naive protocol on a store, with a user's variants, and compares each."""

import pytest

from coxless.protocol.operations import CompareSet, Set
from coxless_model import CounterexampleError, Model, Scenario
from coxless_model.runs import itf
from coxless_model.spec.naive import FLAWS
from coxless_model.spec.two_phase_commit import TwoPhaseCommit
from coxless_model.testing.run import Run
from coxless_traces import Library
from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.printed import assert_replays
from tests.model.testing.test_naive_protocol import REPAIRED

pytestmark = pytest.mark.slow


def set_the_counter(step):
    return step.replace(operation=("set", step.operation[1], step.iteration + 1), reply=lambda _: step.iteration + 1)


def with_a_restart(variants):
    return Scenario(3, protocol="naive", variants=variants).advance().crash(1).advance().restart(1).advance(first=2)


@pytest.mark.long_after_first
@pytest.mark.parametrize("store", ["hash", "tcp"])
def test_a_store_follows_the_named_traces_and_a_repaired_protocol(store):
    with Library(store) as library:
        for each in FLAWS:
            assert library.replay(each.name) >= 6
        for variants in ({}, REPAIRED, {"increment_global_iteration": set_the_counter}):
            scenario = with_a_restart(variants)
            assert library.replay(scenario) == len(scenario.states) - 1
        reach = library.run_hypothesis(Model(protocol="naive", variants=REPAIRED), max_examples=3, seed=1)
        assert reach.taken["set_consensus"]


def test_the_trace_of_a_model_without_code_is_refused(tmp_path):
    system = TwoPhaseCommit(2)
    itf.write(path := tmp_path / "a.itf.json", itf.trace_file(system, Run(system).trace, title="two-phase commit"))
    with Library("memory") as library, pytest.raises(ValueError, match="not of the library's protocol"):
        library.replay(path)


@pytest.mark.long
def test_real_processes_do_not_run_the_naive_protocol():
    with Library() as library, pytest.raises(ValueError, match="not the naive one: leave out processes"):
        library.replay(Scenario(2, protocol="naive").advance(), processes=True)


def test_a_store_whose_compare_and_swap_always_writes_differs_from_the_model(monkeypatch, tmp_path):
    perform = Memory.perform

    def always_writing(store, operation):
        if isinstance(operation, CompareSet):
            perform(store, Set(operation.step, operation.key, operation.desired))
        return perform(store, operation)

    monkeypatch.setattr(Memory, "perform", always_writing)
    with Library("memory") as library, pytest.raises(CounterexampleError, match="gets the reply '1' in set_consensus"):
        library.replay(with_a_restart(REPAIRED), output=tmp_path)


def test_the_printed_command_shows_a_difference_that_no_reply_has_shown(monkeypatch, tmp_path):
    monkeypatch.setattr(Memory, "contents", lambda store: store.data | {"stray": "1"})
    with Library("memory") as library, pytest.raises(CounterexampleError, match="the key stray") as caught:
        library.replay(Scenario(2, protocol="naive", output=tmp_path).advance())
    assert_replays(str(caught.value), monkeypatch)

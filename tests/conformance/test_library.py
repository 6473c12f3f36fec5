"""The Hypothesis machine and scenarios drive the library on a real TCPStore, and a planted bug becomes a trace."""

import re
from contextlib import contextmanager

import pytest
from click.testing import CliRunner
from hypothesis import given, settings

from coxless.cli import main
from coxless.errors import StoreUnreachableError
from coxless.protocol.operations import Append
from coxless_model import CounterexampleError, Model, Scenario, scenarios
from coxless_model.hypothesis_machine import EVERY_FAULT
from coxless_model.runs import itf
from coxless_traces import Library
from coxless_traces.conformance.targets import Memory
from tests.conformance.protocol.library_mutants import MUTANTS, apply
from tests.conftest import needs_etcd

USUAL = {"crashes": 1, "restarts": 1, "suspicions": 1, "failed_votes": 1, "lost_replies": 1, "store_losses": 1}


@pytest.fixture(scope="module")
def library():
    with Library("tcp") as opened:
        yield opened


def plant(guard, monkeypatch):
    apply(next(each for each in MUTANTS if each.guard == guard), monkeypatch)


def coxless(*arguments):
    return CliRunner().invoke(main, list(map(str, arguments)))


@pytest.mark.processes
@pytest.mark.parametrize(
    ("model", "faults", "examples"),
    [
        (Model(2, 4, join_timeouts=1, **USUAL), USUAL, 25),
        pytest.param(Model(3, 3, **EVERY_FAULT), EVERY_FAULT, 75, marks=pytest.mark.long),
    ],
    ids=["usual faults", "every fault"],
)
def test_the_library_follows_the_machine_on_a_tcpstore(library, model, faults, examples, tmp_path):
    reach = library.run_hypothesis(model, max_examples=examples, output=tmp_path)
    print(reach)
    assert reach.iterations[3] > reach.runs / 2
    assert [name for name in faults if not reach.faults[name]] == []
    assert reach.rejoins > 0


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize(
    ("guard", "longest"), [("votes", 30), ("founding", 4), ("raise_compare", 30), ("restore_as_decided", 40)]
)
def test_a_planted_bug_is_found_shrunk_and_saved_as_a_trace_that_replay_reproduces(library, guard, longest, tmp_path):
    model = Model(2, 3, failed_votes=1, store_losses=int(guard.startswith("restore")), join_timeouts=0)
    with pytest.MonkeyPatch.context() as patch:
        plant(guard, patch)
        with pytest.raises(CounterexampleError, match="the library differs from the model") as caught:
            library.run_hypothesis(model, max_examples=200, output=tmp_path)
        error = caught.value
        assert len(itf.read(error.path).actions) == error.steps <= longest
        assert f"To replay:   coxless replay {error.path}" in str(error)
        replayed = coxless("replay", error.path)
        assert replayed.exit_code == 1 and f"step {error.steps}, " in replayed.output
    assert library.replay(error.path) == error.steps


def test_a_store_that_forgets_a_signature_fails_in_the_shortest_run(tmp_path, monkeypatch):
    def forgetful(memory, operation):
        reply = perform(memory, operation)
        if isinstance(operation, Append):
            del memory.data[operation.key]
        return reply

    perform = Memory.perform
    monkeypatch.setattr(Memory, "perform", forgetful)
    with (
        Library("memory") as library,
        pytest.raises(CounterexampleError, match="key signatures at the start") as caught,
    ):
        library.run_hypothesis(Model(2, 2), output=tmp_path)
    assert [each["name"] for each in itf.read(caught.value.path).actions] == [
        "take_incarnation",
        "create_register",
        "sign",
    ]
    assert "coxless replay --target memory " in str(caught.value)


@pytest.mark.processes
@pytest.mark.long
@settings(max_examples=50)
@given(scenario=scenarios())
def test_the_library_follows_drawn_scenarios(library, scenario):
    assert library.replay(scenario) == len(scenario.states) - 1


@pytest.mark.processes
def test_the_replay_of_a_scenario_fails_where_the_library_has_a_bug(library, tmp_path, monkeypatch):
    scenario = Scenario(2, output=tmp_path).advance(2)
    plant("votes", monkeypatch)
    steps = library.replay(scenario)
    with pytest.raises(CounterexampleError, match="model and implementation differ") as caught:
        library.replay(scenario.fail_step(1).advance(2))
    assert steps < caught.value.steps < len(scenario.states) - 1
    assert caught.value.path.parent == tmp_path and caught.value.property == ""


@pytest.mark.processes
@needs_etcd()
def test_the_library_follows_a_scenario_on_etcd():
    scenario = Scenario(3).advance(2).crash(1).restart(1).lose_reply(0).advance().lose_store().advance()
    with Library("etcd") as library:
        assert library.replay(scenario) == len(scenario.states) - 1


def test_a_store_that_dies_is_no_counterexample(tmp_path, monkeypatch):
    def dying(memory, operation):
        if next(operations) > 100:
            raise StoreUnreachableError("the store does not answer")
        return perform(memory, operation)

    perform, operations = Memory.perform, iter(range(10_000))
    monkeypatch.setattr(Memory, "perform", dying)
    with Library("memory") as library, pytest.raises(StoreUnreachableError):
        library.run_hypothesis(Model(), output=tmp_path)
    assert list(tmp_path.iterdir()) == []
    result = coxless("hypothesis", "--target", "memory")
    assert result.exit_code == 2 and "the store does not answer" in result.output


def test_the_search_prints_nothing_into_its_progress_line(monkeypatch):
    @contextmanager
    def progress():
        print("<spinner>", end="", flush=True)
        yield lambda text: None
        print("</spinner>", flush=True)

    monkeypatch.setattr("coxless_traces.cli.hypothesis_command.progress", progress)
    monkeypatch.setattr("coxless_traces.conformance.protocol.explicit_examples.follow_explicit_examples", lambda *_: 7)
    output = coxless("hypothesis", "--target", "memory", "--seed", "1", "--seconds", "0.01").output
    assert "<spinner></spinner>\nexplicit examples: 7 runs, no difference\n" in output


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda _: Library("redis"), ValueError, "unknown store 'redis'.*Store, or a function that returns one"),
        (lambda _: Library("memory", address="127.0.0.1:1"), ValueError, "has no address"),
        (lambda _: Library().replay(Scenario(1)), RuntimeError, "is not open"),
        (lambda library: library.replay(Model()), TypeError, "replay takes a Scenario"),
        (lambda library: library.run_hypothesis(Scenario(1)), TypeError, "takes a Model"),
        (lambda library: library.run_hypothesis(Model(), max_examples=0), ValueError, "max_examples is 0"),
        (lambda library: library.replay("without_founding"), ValueError, r"changed protocol \(hardened without"),
        (lambda library: library.replay(Scenario(1, variants={"wake": lambda step: step})), ValueError, "a variant"),
        (lambda library: library.replay(Scenario(2).advance().suspect(0)), ValueError, "none follows"),
    ],
)
def test_what_cannot_be_compared_is_refused_with_the_reason(call, error, message):
    with Library("memory") as library, pytest.raises(error, match=message):
        call(library)


@pytest.mark.long
@pytest.mark.slow
def test_the_command_prints_what_it_has_reached_and_a_seed_repeats_it():
    first, again = (coxless("hypothesis", "--max-examples", 3, "--seed", 1) for _ in range(2))
    assert first.exit_code == 0 and first.output == again.output
    assert "bounds: 3 ranks, 3 iterations" in first.output
    assert re.search(r"^examples: +6, with \d+ runs and \d+ steps\niterations: +1 in \d+ runs", first.output, re.M)


def test_the_command_saves_the_counterexample_of_a_mutant(tmp_path):
    result = coxless("hypothesis", "founding", "--output", tmp_path)
    assert result.exit_code == 1 and "S3 is violated after 6 steps" in result.output
    assert [itf.read(path).broken for path in tmp_path.iterdir()] == ["S3"]

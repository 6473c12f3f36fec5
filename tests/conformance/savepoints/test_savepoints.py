"""The machine, the slots and a crew do what the model of savepoints does, and the replay notices where they do not."""

import os
from functools import cache, partial

import pytest
from click.testing import CliRunner
from hypothesis import settings

from coxless.savepoints import machine, slots
from coxless.savepoints.launcher.lifecycle import planning, rounds
from coxless_model import hypothesis_machine
from coxless_model.checker.search import explore
from coxless_model.checker.system import successors
from coxless_model.cli.commands import check
from coxless_model.savepoints.machine.ledger import DUTIES, GUARDS
from coxless_model.savepoints.machine.state import Budgets
from coxless_model.savepoints.machine.system import Savepoints
from coxless_traces.cli.hypothesis_command import hypothesis
from coxless_traces.cli.replay_command import replay
from coxless_traces.conformance.data_parallel.mutants import guards, without
from coxless_traces.conformance.job_runs import LockstepRun, covering_runs, first_mismatch
from coxless_traces.conformance.targets import target
from coxless_traces.savepoints.conformance.machine import lockstep
from coxless_traces.savepoints.conformance.machine.lockstep import Voter
from coxless_traces.savepoints.conformance.machine.next_start import next_start
from tests.model.test_savepoints import bounds, counterexample_without, mutant

pytestmark = pytest.mark.slow
SMALL = (
    Savepoints(1, 3, Budgets()),
    Savepoints(2, 2, Budgets()),
    Savepoints(2, 1, Budgets(crashes=1)),
    Savepoints(2, 1, Budgets(failed_votes=1, store_losses=1)),
    Savepoints(1, 2, Budgets(vetoes=2)),
    Savepoints(1, 3, Budgets(stalls=1)),
)
LARGER = (Savepoints(2, 1, Budgets(crashes=2)), Savepoints(2, 2, Budgets(crashes=1)))


@pytest.fixture(scope="module")
def voter():
    with target("tcp") as store, Voter(store) as member:
        yield member


@cache
def small_runs():
    return [(system.ranks, run) for system in SMALL for run in covering_runs(system)]


def mismatch_of(voter, rules=machine):
    return next(filter(None, (first_mismatch(ranks, run, voter, rules) for ranks, run in small_runs())), "")


@pytest.mark.parametrize(
    "system", [*SMALL, *(pytest.param(each, marks=pytest.mark.long) for each in LARGER)], ids=bounds
)
def test_the_library_takes_every_transition_of_the_model(system, voter):
    runs = list(covering_runs(system))
    assert len({step for run in runs for step in run}) == explore(system).transitions
    assert [wrong for run in runs if (wrong := first_mismatch(system.ranks, run, voter))] == []


def test_the_library_follows_the_runs_of_hypothesis_and_leaves_no_slot_open(voter, tmp_path):
    system = Savepoints(3, 8, Budgets(crashes=10, failed_votes=3, store_losses=3))
    profile = settings(hypothesis_machine.CI, max_examples=3)
    reach = hypothesis_machine.check(system, profile, tmp_path, new_run=partial(LockstepRun, system, voter))
    assert reach.situations["a slot is reused"] and reach.taken["read"]
    assert not [each for each in os.scandir("/proc/self/fd") if "memfd:slot " in os.path.realpath(each)]


@pytest.mark.long
@pytest.mark.parametrize("guard", guards([machine]), ids=lambda guard: guard.name)
def test_the_replay_catches_the_machine_without_a_guard(guard, voter):
    assert mismatch_of(voter, without(machine, guard.name)), guard.text


@pytest.mark.long
def test_the_copy_of_the_machine_that_lacks_no_guard_is_not_caught(voter):
    assert not mismatch_of(voter, without(machine, ""))


@pytest.mark.long
@pytest.mark.parametrize("guard", [guard for guard in GUARDS if guard not in DUTIES])
def test_the_library_does_not_follow_the_counterexample_of_a_mutant_of_the_model(guard, voter):
    trace = counterexample_without(guard).trace
    end = trace.states[-1]
    # In a deadlock the difference is a call that only the mutant ignores.
    ignored = [(end, action, after) for action, after in successors(mutant(guard), end) if after == end]
    assert first_mismatch(len(end.ranks), [*trace.steps, *ignored], voter)


def test_the_replay_catches_a_launcher_that_starts_its_ranks_before_it_has_decided_their_round(voter, monkeypatch):
    monkeypatch.setattr(planning, "candidate_in", lambda reports: None)
    monkeypatch.setattr(rounds, "drop", lambda state, out: state)
    monkeypatch.setattr(lockstep, "next_start", next_start.__wrapped__)
    assert "may_start" in mismatch_of(voter)


def test_the_replay_catches_a_slot_that_stays_sealed_while_it_is_written(voter, monkeypatch):
    monkeypatch.setattr(slots, "void", lambda memory: None)
    assert "void: the header of slot" in mismatch_of(voter)


def test_the_replay_catches_a_replicated_tensor_that_is_read_from_the_wrong_slot(voter, monkeypatch):
    real = slots.tensor_of
    monkeypatch.setattr(slots, "tensor_of", lambda sealed, stored: real(sealed, sealed[0].index.tensors["part 0"]))
    assert "the tensor" in mismatch_of(voter)


@pytest.mark.long
def test_replay_shows_where_the_library_leaves_the_trace_of_a_mutant(tmp_path):
    CliRunner().invoke(check, ["savepoints:await_all", "-o", str(tmp_path)])
    (trace,) = map(str, tmp_path.iterdir())
    result = CliRunner().invoke(replay, [trace], catch_exceptions=False)
    assert result.exit_code == 0
    assert (
        "the result is nothing in the library, and True in the model\nThe library differs from the mutant"
        in result.output
    )
    refused = CliRunner().invoke(replay, [trace, "--target", "memory"])
    assert refused.exit_code == 2 and "use --target tcp" in refused.output


@pytest.mark.long
def test_the_hypothesis_command_runs_the_library_beside_the_model_but_not_beside_a_mutant(tmp_path):
    options = ["--target", "tcp", "--max-examples", "1", "--seed", "1", "-o", str(tmp_path)]
    result = CliRunner().invoke(hypothesis, ["savepoints", *options], catch_exceptions=False)
    assert result.exit_code == 0 and "savepoints, with the library on the store tcp" in result.output
    assert CliRunner().invoke(hypothesis, ["savepoints:await_all", *options]).exit_code == 2

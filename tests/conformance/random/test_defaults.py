"""The defaults of `coxless hypothesis` find the bugs that they can, and spend no time on those that they cannot."""

from functools import reduce
from importlib import import_module

import pytest
from click.testing import CliRunner

from coxless_model import hypothesis_machine
from coxless_model.registry.lookup import MODELS
from coxless_model.runs import claims
from coxless_model.runs.opening import open_trace
from coxless_model.savepoints.mirrors.state import Budgets
from coxless_model.savepoints.mirrors.system import Mirrors
from coxless_model.spec.mutants import EQUIVALENT, MUTANTS
from coxless_model.testing.rare_runs import follow_rare_runs
from coxless_model.testing.reach import nothing_yet
from coxless_model.testing.run import Failure, Run
from coxless_traces.cli.hypothesis_command import hypothesis
from coxless_traces.conformance.drivers import DRIVERS
from tests.project.faults.catalogue.in_failover import FAULTS
from tests.traces.simulation.mutants import Mutant

SAFETY_MUTANTS = [
    model.mutant_name(guard)
    for model in map(MODELS.get, DRIVERS)
    for guard, mutant in model.mutants().items()
    if mutant not in EQUIVALENT
    and not mutant.liveness
    and guard != "clean_up_overruled"  # five faults in one order, which only `coxless check` has found
    and mutant.killed_by in {each.id for each in mutant.system.invariants}
]
# The replay does not run the thread that asks whether a term needs a successor. A forced ballot seldom adopts a value.
UNREACHED = ("Term.needs_successor", "Proposal.value", "_may_begin_elsewhere")  # the model's job has always trained
# Nor does it run the drivers around the voters, whose faults the simulation of whole launchers finds.
AROUND_VOTERS = ("launcher.failover.machine", "launcher.failover.access", "launcher.failover.slowness")
# The model `failover` has no fence. ../protocol/test_moves.py replays its decisions, but not their driver.
OF_THE_FENCE = ("launcher.failover.fence_rules", "launcher.failover.permit_issuer")
OF_VOTERS = [
    each
    for each in FAULTS
    if ".failover." in each.place
    and not each.module.startswith((*AROUND_VOTERS, *OF_THE_FENCE))
    and not each.place.endswith(UNREACHED)
]


def search(folder, *arguments):
    return CliRunner().invoke(hypothesis, [*arguments, "--seed", "2", "-o", str(folder)], catch_exceptions=False).output


@pytest.mark.long
def test_a_mutant_that_only_hangs_gets_no_more_examples_than_its_model(monkeypatch, tmp_path):
    examples = []
    monkeypatch.setattr(
        hypothesis_machine, "check", lambda _, profile, *__, **___: examples.append(profile.max_examples)
    )
    for subject in ("mirrors", "mirrors:follow_no", "mirrors:keep_older"):
        search(tmp_path, subject)
    assert examples[0] == examples[1] < examples[2]


@pytest.mark.long
@pytest.mark.parametrize("mutant", SAFETY_MUTANTS)
def test_the_defaults_kill_each_safety_mutant(mutant, monkeypatch, tmp_path):
    # Shrinking takes longer than most of the searches.
    monkeypatch.setattr(hypothesis_machine.Watch, "is_over", lambda _, shrinking=None: shrinking is not None)
    assert "is violated" in search(tmp_path, mutant)


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize("mutant", dict.fromkeys(["patience", *(each.guard for each in MUTANTS if each.liveness)]))
def test_the_defaults_kill_each_liveness_mutant_with_a_fair_run_that_hangs(mutant, tmp_path):
    assert "no more faults happen" in search(tmp_path, mutant)
    (path,) = tmp_path.iterdir()
    _, file, system, trace = open_trace(str(path))
    assert claims.objection(system, trace, file.broken, file.loop) is None


def test_the_library_follows_only_the_rare_runs_and_a_difference_in_one_is_reported(tmp_path):
    system = Mirrors(1, 1, Budgets())  # its only situation is a commit

    class Differs(Run):
        def take(self, option):
            super().take(option)
            if self.state.shared.ghost.commits:
                self.failure = Failure(self.trace, "the library differs from the model", "no commit", store="tcp")

    def followed(kind):
        reach, profile, watch = nothing_yet(system), hypothesis_machine.own_profile(4), hypothesis_machine.Watch()
        follow_rare_runs(system, profile, tmp_path, seed=1, new_run=lambda: kind(system), reach=reach, watch=watch)
        return reach

    assert (reach := followed(Run)).runs == reach.iterations[1] == 2
    with pytest.raises(hypothesis_machine.Broken, match="the library differs"):
        followed(Differs)


@pytest.mark.long
@pytest.mark.parametrize("fault", OF_VOTERS, ids=lambda fault: fault.place)
def test_the_lockstep_finds_each_fault_of_the_voters(fault, tmp_path):
    function = reduce(getattr, fault.place.partition(":")[2].split("."), import_module(f"coxless.{fault.module}"))
    with Mutant(function, fault.old, fault.new, None).applied():
        assert "the library differs" in search(tmp_path, "failover", "--target", "tcp")

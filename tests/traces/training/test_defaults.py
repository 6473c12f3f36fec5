"""The defaults of `coxless hypothesis` find the bugs that they can, and spend no time on those that they cannot."""

from functools import reduce
from importlib import import_module

import pytest
from click.testing import CliRunner

from coxless_model import hypothesis_machine
from coxless_model.registry.jobs import FailoverEntry, MirrorsEntry, SavepointsEntry
from coxless_traces.cli.hypothesis_command import hypothesis
from tests.faults.catalogue.in_failover import FAULTS
from tests.traces.simulation.mutants import Mutant

RARE = [f"{model.name}:{guard}" for model in (SavepointsEntry, MirrorsEntry, FailoverEntry) for guard in model.rare]
# The replay does not run the thread that asks whether a term needs a successor. A forced ballot seldom adopts a value.
UNREACHED = ("Term.needs_successor", "Proposal.value")
OF_VOTERS = [each for each in FAULTS if ".failover." in each.place and not each.place.endswith(UNREACHED)]


def search(folder, *arguments):
    return CliRunner().invoke(hypothesis, [*arguments, "--seed", "2", "-o", str(folder)], catch_exceptions=False).output


def test_a_mutant_that_only_hangs_gets_no_more_examples_than_its_model(monkeypatch, tmp_path):
    examples = []
    monkeypatch.setattr(
        hypothesis_machine, "check", lambda _, profile, *__, **___: examples.append(profile.max_examples)
    )
    for subject in ("mirrors", "mirrors:follow_no", "mirrors:keep_older"):
        search(tmp_path, subject)
    assert examples[0] == examples[1] < examples[2]


@pytest.mark.long
@pytest.mark.parametrize("mutant", RARE)
def test_a_mutant_that_seldom_fails_does_so_within_its_own_bounds(mutant, tmp_path):
    assert "is violated" in search(tmp_path, mutant, "--max-examples", "200")


@pytest.mark.long
@pytest.mark.parametrize("fault", OF_VOTERS, ids=lambda fault: fault.place)
def test_the_lockstep_finds_each_fault_of_the_voters(fault, tmp_path):
    function = reduce(getattr, fault.place.partition(":")[2].split("."), import_module(f"coxless.{fault.module}"))
    with Mutant(function, fault.old, fault.new, None).applied():
        assert "the library differs" in search(tmp_path, "failover", "--target", "tcp")

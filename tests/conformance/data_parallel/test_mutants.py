"""Each guard of the training machine is needed: without it a claim fails, or the search finds a violation."""

import pytest

from coxless_model.checker.results import Limits, Verdict
from coxless_model.checker.search import explore
from coxless_model.checker.system import run, violations
from coxless_traces.conformance.data_parallel.mutants import guards, mutated
from coxless_traces.conformance.data_parallel.system import ONE_FAULT, Training
from coxless_traces.conformance.data_parallel.world import SCRIPTS, Budgets, Machine
from tests.conformance.data_parallel import test_claims

CLAIMS = [claim for name, claim in vars(test_claims).items() if name.startswith("test_")]
GUARDS = guards()
EQUIVALENT: dict[str, str] = {}
"""By the text of a guard, why the machine does the same without it. Better delete such a guard."""
LIMITS = Limits(states=120_000)
"""Twice what the intact machine has. That of a mutant may have no end."""


def fails_a_claim(machine):
    try:
        for claim in CLAIMS:
            claim(machine)
    except Exception, pytest.fail.Exception:  # noqa: BLE001  (a mutant may raise anything)
        return True
    return False


def fails_the_search(machine, limits=LIMITS):
    for budgets in (Budgets(), ONE_FAULT):
        result = explore(Training(2, 2, budgets, machine=machine), limits=limits)
        never_succeeds = result.verdict is Verdict.HOLDS and not all(result.reached.values())
        if result.verdict is Verdict.VIOLATED or never_succeeds:
            return True
    return False


def without(text):
    """By its text, since the name of a guard changes when another one comes before it."""
    (guard,) = (guard for guard in GUARDS if guard.text == text)
    return mutated(guard.name)


@pytest.mark.long
@pytest.mark.parametrize("guard", GUARDS, ids=lambda guard: guard.name)
def test_a_mutant_is_killed_unless_it_is_listed_as_equivalent(guard):
    machine = mutated(guard.name)
    killed = fails_a_claim(machine) or fails_the_search(machine)
    assert killed != (guard.text in EQUIVALENT), guard.text


def test_each_listed_equivalent_is_one_guard_of_the_machine():
    texts = [guard.text for guard in GUARDS]
    assert [text for text in EQUIVALENT if texts.count(text) != 1] == []


def test_the_intact_machine_is_not_killed_and_an_undetermined_search_kills_nothing():
    assert not fails_a_claim(Machine())
    assert not fails_the_search(Machine(), Limits(states=50))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("violated", "text", "script"),
    [
        ("T1", "due: state.dirty -> True", "a plain loop"),
        ("T2", "awaited: state.gap -> False", "a final test and save"),
        ("T3", "verdict: source.suspended and (not source.resumable) -> False", "a loop without restarts to wait for"),
        ("T4", "verdict: too_old -> False", "a rank that is asked for fewer updates"),
        ("T5", "awaited: state.kind is Kind.CLOSE -> True", "a plain loop"),
    ],
    ids=["T1", "T2", "T3", "T4", "T5"],
)
def test_each_property_is_violated_by_a_real_run_of_a_mutant(violated, text, script):
    scripts = [each for each in SCRIPTS if each.name == script]
    system = Training(2, 2, ONE_FAULT, machine=without(text), scripts=scripts)
    (found,) = explore(system, limits=LIMITS, properties=[violated]).counterexamples
    end = run(system, found.trace.actions)
    assert end == found.trace.states[-1]
    assert violations(system, end) == ((violated, found.wrong),)


def test_an_effect_that_raises_is_a_violation_and_no_crash_of_the_checker():
    def status(state):
        raise KeyError("status")

    (found,) = explore(Training(2, 1, Budgets(), machine=Machine(status=status))).counterexamples
    assert (found.property, found.wrong) == ("T1", "an effect raises KeyError('status')")


def test_without_the_yes_of_every_rank_a_peer_of_one_that_aborts_commits_stale_gradients():
    scripts = [each for each in SCRIPTS if each.nccl]
    system = Training(2, 1, ONE_FAULT, machine=without("reduced: event.unanimous -> False"), scripts=scripts)
    (found,) = explore(system, limits=LIMITS, properties=["T1"]).counterexamples
    assert "commits stale gradients at position 0" in found.wrong
    assert any(action.name.startswith("abort and end") for action in found.trace.actions)

"""The proof is about the functions that the search explores: its invariant holds there, and its steps are theirs."""

from itertools import chain, islice, repeat

import pytest

from coxless_model.cli.refinement import verified
from coxless_model.proof.concrete import process_of
from coxless_model.proof.invariant import CONJUNCTS
from coxless_model.proof.scripts import questions
from coxless_model.proof.state import State
from coxless_model.proof.steps import EVENTS
from coxless_model.proof.ties.conformance import admitted, broken_conjuncts, possible
from coxless_model.proof.ties.graph import Comparison, Transition, all_transitions, walked_transitions
from coxless_model.spec.environment import hardened

FAULTS = {
    "crashes": 2,
    "restarts": 2,
    "second_processes": 1,
    "suspicions": 2,
    "failed_votes": 2,
    "lost_replies": 2,
    "leaves": 1,
    "dead_marks": 1,
    "join_timeouts": 2,
    "spared_wakes": 1,
}
BEHIND = {"monotonic_stale_reads": 2, "crashes": 1, "restarts": 1, "suspicions": 1, "failed_votes": 1}
BOUNDS = {
    "a crash, a restart and a suspicion": hardened(2, 2, crashes=1, restarts=1, suspicions=1),
    "every fault": hardened(2, 3, missing=(), **FAULTS),
    "three ranks": hardened(3, 2, min_ranks=2, missing=(), **FAULTS),
    "reads that are behind": hardened(2, 2, missing=(), **BEHIND),
}


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("name", BOUNDS | verified())
def test_the_model_keeps_the_invariant_and_takes_steps_of_the_proof(name: str) -> None:
    system = (BOUNDS | verified())[name]
    comparison = Comparison(system)
    for transition in islice(walked_transitions(system, seed=len(name)), 300 if name in BOUNDS else 60):
        assert comparison.wrong(*transition) == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("guard", "conjunct"),
    [("attention_first", "attention_first"), ("compare_set", "record"), ("votes", "proposal: S8 counts")],
)
def test_a_mutant_reaches_a_state_that_the_invariant_excludes(guard: str, conjunct: str) -> None:
    system = hardened(2, 2, missing=(guard,), failed_votes=1)
    broken = (broken_conjuncts(system, after) for _, _, after in islice(walked_transitions(system, seed=3), 500))
    assert conjunct in next(filter(None, broken))


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("guard", ["attention_first", "look_after_full", "membership"])
def test_a_mutant_takes_a_step_that_the_proof_does_not_have(guard: str) -> None:
    system = hardened(2, 2, missing=(guard,), failed_votes=1, suspicions=1)
    taken = islice(walked_transitions(system, seed=4), 2000)
    assert any(admitted(system, before, action, after) is None for before, action, after in taken)


@pytest.mark.long
def test_each_step_of_the_proof_is_possible_in_a_state_that_the_model_reaches() -> None:
    """So no step is proved for nothing. The ways that no state allows are proved never to be taken."""
    alone, crew = hardened(1, 2, second_processes=1, lost_replies=1), BOUNDS["every fault"]
    taken: dict[str, State] = {}
    wanted = {each.action for each in questions() if each.conjunct == "S5 monotonic"}
    for system, (before, action, after) in chain(
        zip(repeat(crew), islice(walked_transitions(crew, seed=5), 2000)), zip(repeat(alone), all_transitions(alone))
    ):
        p = process_of(before.state, action)
        if p is None or {name.partition(":")[0] for name in wanted - taken.keys()}.isdisjoint((p.at, action.name)):
            continue
        for step in admitted(system, before, action, after) or ():
            for name, _ in possible(step.before, step.actor, step.choice, tuple(EVENTS)):
                taken.setdefault(name, step.before)
        if taken.keys() == wanted:
            break
    assert wanted - taken.keys() == set()
    for step_name, state in taken.items():
        assert [name for name, conjunct in CONJUNCTS.items() if not conjunct.holds(state)] == [], step_name


@pytest.mark.slow
def test_who_recovers_still_knows_of_the_attention_in_its_old_record() -> None:
    """A founder loses a reply, the other one decides, and the first learns of it. The proof once lacked this step."""
    system = hardened(2, 2, lost_replies=1)

    def learns_after_recovery(transition: Transition) -> bool:
        before, action, after = transition
        old, new = (process_of(each.state, action) for each in (before, after))
        return old is not None and new is not None and (old.at, new.mode) == ("recover", "learn") and old.k == 0

    steps = admitted(system, *next(filter(learns_after_recovery, all_transitions(system))))
    assert [step.name for step in steps or ()] == ["recover: learn"]


def test_four_ranks_are_at_their_third_iteration_in_a_state_that_the_invariant_allows() -> None:
    system = hardened(4, 4)
    walk = (after for _, _, after in walked_transitions(system, seed=6))
    there = next(seen for seen in walk if len(seen.decided) == 4)
    assert broken_conjuncts(system, there) == ()

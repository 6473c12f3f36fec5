"""Reduced and full searches agree, and a reduced counterexample is a run of the real thing."""

import random
from itertools import groupby, permutations
from operator import attrgetter

import pytest

from coxless_model.checker.interning import Packed
from coxless_model.checker.results import NO_LIMITS, Verdict
from coxless_model.checker.search import Search, explore
from coxless_model.checker.symmetry import NotSymmetric, Symmetry, renamed
from coxless_model.checker.system import (
    State,
    System,
    apply,
    enabled,
    run,
    successors,
)
from coxless_model.spec.environment import hardened
from coxless_model.spec.mutants import MUTANTS, Mutant
from coxless_model.spec.naive import naive
from coxless_model.spec.two_phase_commit import Flaw, Manager, TwoPhaseCommit

FLAWS: tuple[Flaw | None, ...] = (None, "hasty", "deaf", "silent")


def test_five_interchangeable_managers_have_314_states() -> None:
    result = explore(TwoPhaseCommit(5), symmetry=True)
    assert (result.states, result.depth, result.verdict) == (314, 16, Verdict.HOLDS)


@pytest.mark.parametrize("flaw", FLAWS)
@pytest.mark.parametrize("symmetry", [False, True])
def test_reduced_and_full_search_agree(flaw: Flaw | None, symmetry: bool) -> None:
    system = TwoPhaseCommit(4, flaw)
    full = explore(system)
    reduced = explore(system, symmetry=symmetry)
    assert (reduced.verdict, reduced.reached) == (full.verdict, full.reached)
    for mine, theirs in zip(reduced.counterexamples, full.counterexamples, strict=True):
        assert mine.property == theirs.property
        assert len(mine.trace.actions) == len(theirs.trace.actions)
        state = system.initial()
        for action in mine.trace.actions:
            state = apply(system, state, action)
        assert state == mine.trace.states[-1]


def test_the_canonical_form_is_the_same_for_all_renamings() -> None:
    system = TwoPhaseCommit(3)
    packed = Packed(system)
    symmetry = Symmetry(packed)
    for state in walk(system, seed=1, length=200):
        forms = {symmetry.canonical(packed.pack(renamed(system, state, perm))) for perm in permutations(range(3))}
        assert len(forms) == 1
        assert symmetry.canonical(*forms) in forms


def test_renaming_commutes_with_every_step() -> None:
    system = TwoPhaseCommit(3)
    for state in walk(system, seed=2, length=50):
        for perm in permutations(range(3)):
            there = {
                (system.permute_action(action, perm), renamed(system, after, perm))
                for action, after in successors(system, state)
            }
            assert there == set(successors(system, renamed(system, state, perm)))


@pytest.mark.long
def test_the_hardened_protocol_treats_all_ranks_alike() -> None:
    """Every renaming of a reachable state is reachable, and a search with symmetry visits each orbit exactly once."""
    system = hardened(2, 2, lag=0, suspicions=1, failed_votes=1, lost_replies=1)
    search = Search(system)
    search.run(NO_LIMITS, None)
    orbits = set()
    for key in list(search.parents):
        image = search.packed.pack(renamed(system, search.packed.unpack(key), (1, 0)))
        assert image in search.parents
        orbits.add(min(key, image))
    assert explore(system, symmetry=True).states == len(orbits)


def test_a_system_that_prefers_a_rank_is_refused() -> None:
    class Biased(TwoPhaseCommit):
        def initial(self) -> State:
            return State(Manager(frozenset({0}), frozenset({0}), ""), ("working",) * self.managers)

    with pytest.raises(NotSymmetric, match="the initial state changes"):
        explore(Biased(2), symmetry=True)


def walk(system: System, seed: int, length: int) -> list[State]:
    chance = random.Random(seed)
    state = system.initial()
    states = [state]
    for _ in range(length):
        state = apply(system, state, chance.choice(enabled(system, state)))
        states.append(state)
    return states


KILLER = attrgetter("killed_by")
_OF_SEVERAL_RANKS = [each for each in MUTANTS if not each.liveness and each.ranks > 1]
SAFETY_MUTANTS = [next(same) for _, same in groupby(sorted(_OF_SEVERAL_RANKS, key=KILLER), KILLER)]
"""The first mutant for each property. The corpus has a search of every mutant."""
"""One rank has no symmetry."""


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("mutant", SAFETY_MUTANTS, ids=lambda mutant: mutant.guard)
def test_every_mutant_dies_of_the_same_with_and_without_symmetry(mutant: Mutant) -> None:
    assert_agree(mutant.system, [mutant.killed_by])


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    "system", [naive(2, 2, crashes=1), hardened(2, 2, crashes=1, join_timeouts=2)], ids=lambda system: system.name
)
def test_the_protocols_fare_the_same_with_and_without_symmetry(system: System) -> None:
    assert_agree(system, None)


def assert_agree(system: System, properties: list[str] | None) -> None:
    full = explore(system, properties=properties)
    reduced = explore(system, properties=properties, symmetry=True)
    assert reduced.verdict is full.verdict
    assert reduced.states <= full.states
    assert [(found.property, len(found.trace.actions)) for found in reduced.counterexamples] == [
        (found.property, len(found.trace.actions)) for found in full.counterexamples
    ]
    for found in reduced.counterexamples:
        assert run(system, found.trace.actions) == found.trace.states[-1]

"""The read set of a step is complete: it has everything that the step reads."""

import random
from collections.abc import Hashable
from typing import NamedTuple

import pytest

from coxless_model.checker.collapse import Collapse, Component
from coxless_model.checker.naive_search import naive_search
from coxless_model.checker.search import explore
from coxless_model.checker.system import apply, enabled
from coxless_model.spec.environment import hardened
from coxless_model.spec.mutants import MUTANTS


class Inner(NamedTuple):
    left: int
    right: int


class Outer(NamedTuple):
    store: str
    inner: Inner
    sum: int
    always: str = "the same"


LAYOUT = (
    Component("store", 4),
    Component("inner.left", 4),
    Component("inner.right", 4),
    Component("sum", 4),
)
START = Outer("a", Inner(1, 2), 0)


def parts_and_wide() -> tuple[Collapse, int]:
    collapse = Collapse(LAYOUT, START)
    return collapse, collapse.code(START)


def test_a_shared_part_is_put_together_again() -> None:
    collapse, code = parts_and_wide()
    other = collapse.code(Outer("b", Inner(1, 3), 5))
    assert collapse.whole(code) == START
    assert collapse.whole(other) == Outer("b", Inner(1, 3), 5)


def test_reading_is_noted_and_passing_on_is_not() -> None:
    collapse, code = parts_and_wide()
    shared, reads = collapse.tracked(code)
    assert shared.inner.right == 2
    after = shared._replace(inner=shared.inner, sum=shared.sum + 1)
    difference = collapse.difference(shared, after, reads)
    assert set(reads.components) == {2, 3}
    assert collapse.whole(code + difference) == START._replace(sum=1)


def test_what_is_replaced_was_looked_at_even_if_it_stays_the_same() -> None:
    collapse, code = parts_and_wide()
    shared, reads = collapse.tracked(code)
    same = shared._replace(inner=shared.inner._replace(left=1))
    assert collapse.difference(shared, same, reads) == 0
    assert set(reads.components) == {1}
    shared, reads = collapse.tracked(code)
    assert collapse.difference(shared, shared._replace(inner=Inner(1, 2)), reads) == 0
    assert set(reads.components) == {1, 2}


def test_everything_else_is_looking_at_all() -> None:
    for add in (hash, list, lambda shared: shared == START, lambda shared: shared[0], lambda shared: "a" in shared):
        collapse, code = parts_and_wide()
        shared, reads = collapse.tracked(code)
        add(shared)
        assert {0, 1, 2} <= set(reads.components)


def test_what_never_changes_does_not() -> None:
    collapse, code = parts_and_wide()
    shared, reads = collapse.tracked(code)
    with pytest.raises(ValueError, match="nothing changes"):
        collapse.difference(shared, shared._replace(always="another"), reads)


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "iterations", "budgets"),
    [
        (2, 2, {"crashes": 1, "restarts": 1}),
        (2, 1, {"lost_replies": 1, "suspicions": 1, "failed_votes": 1}),
        (2, 1, {"store_losses": 1, "failed_votes": 1}),
        (2, 1, {"second_processes": 1, "crashes": 1, "dead_marks": 1}),
        (2, 2, {"stale_reads": 1, "monotonic_stale_reads": 1}),
    ],
)
def test_the_engine_sees_what_the_plain_search_sees(ranks: int, iterations: int, budgets: dict[str, int]) -> None:
    system = hardened(ranks, iterations, lag=1, missing=(), **budgets)
    plain = naive_search(system)
    result = explore(system, properties=[each.id for each in system.invariants])
    assert (result.states, result.transitions, result.depth) == (plain.states, plain.transitions, plain.depth)
    assert not plain.broken
    assert not result.counterexamples


@pytest.mark.long
def test_the_properties_look_at_nothing_but_their_views() -> None:
    """On runs of every mutant, broken ones too: where the views are the same, so is the answer."""
    answers: dict[Hashable, Hashable] = {}
    for mutant in MUTANTS:
        system, chance = mutant.system, random.Random(mutant.guard)
        for _ in range(6):
            state = system.initial()
            for _ in range(80):
                options = enabled(system, state)
                if not options:
                    break
                state = apply(system, state, chance.choice(options))
                for invariant in system.invariants:
                    if invariant.views is not None:
                        local = tuple(map(invariant.views.local, state.ranks))
                        reads = (invariant.id, invariant.views.shared(state.shared), local)
                        assert answers.setdefault(reads, invariant.check(state)) == invariant.check(state)
    assert len(answers) > 1000


def test_a_single_rank_has_the_room_of_two_for_its_local_parts(monkeypatch) -> None:
    system = hardened(1, 2, crashes=1, restarts=1)
    states = explore(system).states
    monkeypatch.setattr("coxless_model.checker.interning.LOCAL_BITS", 4)
    assert explore(system).states == states
    monkeypatch.setattr("coxless_model.checker.interning.LOCAL_BITS", 2)
    assert explore(system).reason == "more than 16 different local parts"

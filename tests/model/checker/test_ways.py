"""A shortest way from any state to what one wants to see."""

import pytest

from coxless_model.checker.results import Limits
from coxless_model.checker.system import State, apply, run, violations
from coxless_model.checker.ways import Unknown, shortest_way
from coxless_model.spec.environment import hardened
from coxless_model.spec.naive import naive


def test_the_way_from_the_beginning_is_the_shortest_counterexample() -> None:
    system = naive(2, 1)
    way = shortest_way(system, system.initial(), "S1")
    assert way is not None
    assert len(way.actions) == 12
    assert "S1" in dict(violations(system, run(system, way.actions)))


def test_the_way_goes_on_from_a_state_in_the_middle() -> None:
    system = naive(2, 1)
    way = shortest_way(system, system.initial(), "S1")
    assert way is not None
    rest = shortest_way(system, way.states[5], "S1")
    assert rest is not None
    assert rest.states[0] == way.states[5]
    assert len(rest.actions) == 7


def test_the_way_to_a_situation_ends_with_it() -> None:
    system = hardened(2, 1, lag=0)
    way = shortest_way(system, system.initial(), "a lost race")
    assert way is not None
    situation = next(each for each in system.situations if each.name == "a lost race")
    met = [number for number, step in enumerate(way.steps, start=1) if situation.holds(*step)]
    assert met == [len(way.actions)]
    state: State = system.initial()
    for action in way.actions:
        state = apply(system, state, action)
    assert state == way.states[-1]


def test_what_cannot_happen_has_no_way() -> None:
    system = hardened(1, 1, lag=0)
    assert shortest_way(system, system.initial(), "S1") is None


def test_a_search_that_is_not_finished_says_so() -> None:
    system = hardened(2, 2, lag=0)
    with pytest.raises(Unknown, match="came to the limit of 10 states"):
        shortest_way(system, system.initial(), "S1", Limits(states=10))


def test_an_unknown_target_is_an_error() -> None:
    system = naive(2, 1)
    with pytest.raises(ValueError, match="naive has no property or situation 'S9'"):
        shortest_way(system, system.initial(), "S9")

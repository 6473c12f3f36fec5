"""Random walks: the same walk for the same seed, the same properties, a trace that replays."""

from itertools import takewhile

import pytest

from coxless_model.checker.results import Limits, Verdict
from coxless_model.checker.simulation import FUZZ, SIMULATE, RandomSearch, simulate
from coxless_model.checker.system import apply
from coxless_model.registry.entry import Bounds
from coxless_model.registry.lookup import MODELS
from coxless_model.spec.environment import hardened
from coxless_model.spec.two_phase_commit import TwoPhaseCommit


def test_walks_find_a_hasty_manager() -> None:
    system = TwoPhaseCommit(4, "hasty")
    result = simulate(system, seed=3, walks=1000)
    (found,) = result.counterexamples
    assert (result.verdict, found.property) == (Verdict.VIOLATED, "consistent")
    state = system.initial()
    for _, action, after in found.trace.steps:
        state = apply(system, state, action)
        assert state == after


def test_a_walk_depends_on_nothing_but_its_seed() -> None:
    def walked(seed: int) -> object:
        return simulate(TwoPhaseCommit(4, "hasty"), seed=seed, walks=1000).counterexamples

    assert walked(5) == walked(5)
    assert len({repr(walked(seed)) for seed in range(10)}) > 1


def test_walks_that_find_nothing_prove_nothing() -> None:
    result = simulate(TwoPhaseCommit(3), seed=1, walks=50)
    assert (result.verdict, result.reason) == (Verdict.UNDETERMINED, "50 random walks prove nothing")
    assert result.reached == {"commit": True, "abort": True}
    assert result.transitions > 50


def test_walks_keep_to_their_limits() -> None:
    result = simulate(TwoPhaseCommit(3), seed=1, walks=10**9, limits=Limits(seconds=0.05))
    assert result.reason.startswith("came to the limit")


def walks_of(search, count, **options):
    return [list(search.walk(**options)) for _ in range(count)]


@pytest.mark.parametrize("preset", [SIMULATE, FUZZ], ids=["simulate", "fuzz"])
@pytest.mark.parametrize("model", ["hardened", "savepoints", "mirrors", "failover", "hosts"])
def test_each_cached_step_is_the_step_that_the_specification_takes(preset, model):
    system = MODELS[model].system("", Bounds())
    search = RandomSearch(system, preset, seed=1, length=40)
    for _ in range(3):
        state = system.initial()
        for action in search.walk():
            state = apply(system, state, action)
            assert search.state == state
    assert search.steps > 10


def test_an_emptied_cache_changes_no_later_walk():
    kept, emptied = (RandomSearch(hardened(2, 2, crashes=1), FUZZ, seed=1, length=30) for _ in "ab")
    assert walks_of(kept, 3) == walks_of(emptied, 3)
    emptied.forget()
    assert not emptied.cache.checked
    assert walks_of(kept, 3) == walks_of(emptied, 3)


def test_a_walk_takes_only_the_steps_that_are_allowed():
    def crashes(**options):
        search = RandomSearch(hardened(2, 2, crashes=1), FUZZ, seed=1, length=30)
        return sum(action.name == "crash" for walk in walks_of(search, 10, **options) for action in walk)

    assert crashes(allowed=lambda action: action.name != "crash") == 0 < crashes()


def test_the_preset_of_fuzz_keeps_faults_for_later_than_that_of_simulate():
    def steps_before_the_crash(preset):
        search = RandomSearch(hardened(2, 2, crashes=1, join_timeouts=2), preset, seed=1, length=30)
        return sum(len(list(takewhile(lambda action: action.name != "crash", walk))) for walk in walks_of(search, 30))

    assert steps_before_the_crash(FUZZ) > 2 * steps_before_the_crash(SIMULATE)

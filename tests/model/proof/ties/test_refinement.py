"""The solvers get the model's own step functions: change one, and the proof no longer holds."""

from typing import Any

import pytest
import z3

from coxless_model.proof.solving.examples import has_small_example
from coxless_model.proof.state import any_state
from coxless_model.proof.ties.refinement import RUN, questions
from coxless_model.proof.ties.symbols import Path, Symbol, paths
from coxless_model.spec.step_table import STEPS


def test_every_step_runs_on_symbols_or_is_never_reached() -> None:
    never = {"renew_incarnation", "restore_members", "restore_register", "look_at_count", "done"}
    assert STEPS.keys() - set(RUN) == never  # no obligation holds for a path that leads to one of these


def test_each_branch_is_run_or_left_to_be_proved_impossible() -> None:
    k = z3.Int("k")

    def sign(path: Path) -> str:
        number = Symbol(path, k)
        return "negative" if number < 0 else "zero" if number == 0 else "positive"

    found: dict[Any, Any] = {result: condition for condition, result in paths(any_state(), sign, hint=k >= 0)}
    assert found.keys() == {"zero", "positive", None}
    assert z3.Solver().check(z3.Not(z3.Or(*found.values()))) == z3.unsat


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize(
    ("guard", "step", "outcome"),
    [
        ("compare_set", "propose_same_epoch", "never set of register"),
        ("commit", "propose_same_epoch", "goes on to wake"),
        ("spare_the_next", "propose_same_epoch", "goes on to wake"),
        ("attention_first", "arrive", "goes on to sign"),
        ("failure_attention", "sign", "goes on to count_in"),
        ("fresh_count", "count_in", "goes on to await_barrier"),
        ("membership", "read_members", "goes on to arrive"),
        ("keep_vote", "await_full", "goes on to recover after a lost message"),
        ("superseded", "read_arrived", "goes on to read_heartbeat"),
        ("replaced", "read_arrived", "goes on to read_heartbeat"),
        ("listen", "read_heartbeat", "goes on to read_heartbeat"),
        ("incarnation", "take_incarnation", "goes on to create_register"),
    ],
)
def test_a_model_without_a_guard_takes_a_path_that_the_proof_does_not_have(guard: str, step: str, outcome: str) -> None:
    (asked,) = (each for each in questions((guard,), (step,)) if each.conjunct == outcome)
    assert has_small_example(asked.written().smt2, seconds=1)

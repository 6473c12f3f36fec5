"""When an attempt at a position is one too many, and what the error then says. Without any process group."""

import re
from datetime import timedelta

import pytest

from coxless.errors import NoProgressError
from coxless.protocol.notes import SLOW
from coxless.training import AttemptsFailedError
from coxless.training.driver.retry_budget import RetryBudget
from tests.impl.training.ranks import Iteration, Member


def iteration(number: int, *ranks: int, index: int = 0) -> Iteration:
    members = tuple(Member(rank, 1, "x") for rank in ranks)
    return Iteration(number, "e", members, index, (True,) * len(ranks), committed=False, rejoined=False)


def attempt(budget: RetryBudget, position: int, now: Iteration, reason: str = "") -> None:
    """One that fails: here, where a reason is given, else on another rank."""
    budget.begins(position, now, lambda name: None)
    if reason:
        budget.failed_here(position, now, reason)
    budget.failed()


def test_as_many_attempts_as_were_asked_for_and_the_error_says_why_the_last_one_failed() -> None:
    budget = RetryBudget(2, timedelta(seconds=5))
    attempt(budget, 7, iteration(3, 1, 4), "no route")
    attempt(budget, 7, iteration(4, 1, 4), "connection reset")
    told = (
        r"position 7: 2 attempts in 0 s failed with the same participants, ranks 1, 4; the last one: connection reset$"
    )
    with pytest.raises(AttemptsFailedError, match=told):
        attempt(budget, 7, iteration(5, 1, 4))
    attempt(budget, 7, iteration(5, 1, 4))  # whoever asks again has as many again
    attempt(budget, 7, iteration(6, 1, 4))


def test_failures_at_different_positions_do_not_add_up() -> None:
    budget = RetryBudget(2, timedelta(seconds=5))
    for position in range(5):
        attempt(budget, position, iteration(position + 1, 0, 1))


def test_failures_with_other_participants_do_not_add_up_and_their_reasons_are_forgotten() -> None:
    budget = RetryBudget(1, timedelta(seconds=5))
    for number, ranks in enumerate([(0, 1, 2), (0, 1), (0, 1, 2), (0, 2)]):
        attempt(budget, 7, iteration(number + 1, *ranks), "rank 1 died" if number < 3 else "")
    with pytest.raises(AttemptsFailedError, match="ranks 0, 2; the last one: it failed on another rank"):
        attempt(budget, 7, iteration(5, 0, 2))


def test_whoever_was_too_slow_is_named_by_its_rank() -> None:
    budget = RetryBudget(1, timedelta(seconds=5))
    now = iteration(1, 3, 8, index=1)
    assert budget.took(7, now, 5.0) is None
    slow = budget.took(7, now, 6.0)
    assert slow == (SLOW, "the loop body of rank 8 took 6.0 s at position 7, and the others wait 5 s")
    attempt(budget, 7, now)
    with pytest.raises(AttemptsFailedError, match=re.escape(f"{slow[1]}: give DataParallel a longer timeout")):
        budget.begins(7, now, dict([slow]).get)


def test_the_first_updates_of_a_job_count_as_void_like_any_later_ones() -> None:
    budget = RetryBudget(2, timedelta(seconds=5))
    budget.record_update(0, "no gradient is finite")
    assert budget.is_void
    with pytest.raises(NoProgressError, match="position 1: 2 updates in a row trained nothing: no gradient is finite"):
        budget.record_update(1, "no gradient is finite")

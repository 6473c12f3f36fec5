"""A loop body that waits for the others in a collective."""

from typing import Any

import pytest

from coxless.training import CollectiveError, DataParallel
from coxless.training.driver import step_effects
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build


@pytest.mark.parametrize("blamed", [False, True])
def test_a_rank_is_blamed_for_the_time_of_its_loop_body_without_its_waits(
    store: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, blamed: bool
) -> None:
    clock, long = [step_effects.time.monotonic()], 10 * TIMEOUT.total_seconds()
    monkeypatch.setattr(step_effects, "time", type("time", (), {"monotonic": lambda: clock[0]}))
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), timeout=TIMEOUT)
    for _ in trainer.steps(2):
        clock[0] += long
        trainer._driver.participants.group.waited += 0 if blamed else long
    assert caplog.text.count("the loop body of rank 0 took") == 2 * blamed


def test_an_attempt_whose_group_is_gone_fails_and_is_made_again(store: Any) -> None:
    """As on a rank that was left behind while it waited."""
    trainer, positions = DataParallel(Crew(Harbour(store, 1), 0), *build(0)), []
    for step in trainer.steps(1):
        positions.append(step.position)
        if len(positions) == 1:
            trainer._driver.participants.part(step.iteration)
            step.average()
            assert isinstance(trainer._driver.attempt.failure, CollectiveError)
    assert (positions, trainer.position) == ([0, 0], 1)

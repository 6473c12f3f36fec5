"""A loop body that waits for the others in a collective."""

import logging
import re
from typing import Any

import pytest

from coxless.training import CollectiveError, DataParallel
from coxless.training.driver import step_effects
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build
from tests.impl.virtual import Clock


@pytest.mark.parametrize("blamed", [False, True])
def test_a_rank_is_blamed_for_the_time_of_its_loop_body_without_its_waits(
    store: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, blamed: bool
) -> None:
    clock, long = [step_effects.time.monotonic()], 10 * TIMEOUT.total_seconds()
    monkeypatch.setattr(step_effects, "time", type("time", (), {"monotonic": lambda: clock[0]}))
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), timeout=TIMEOUT)
    trainer.local("clock")
    for _ in trainer.steps(2):
        clock[0] += long
        trainer._driver.participants.group.waited += 0 if blamed else long
    assert caplog.text.count("the loop body of rank 0 took") == 2 * blamed


def test_an_attempt_whose_group_is_gone_fails_and_is_made_again(store: Any) -> None:
    """As on a rank that was left behind while it waited."""
    trainer, positions = DataParallel(Crew(Harbour(store, 1), 0), *build(0)), []
    trainer.local("positions")
    for step in trainer.steps(1):
        positions.append(step.position)
        if len(positions) == 1:
            trainer._driver.participants.leave_group(step.iteration)
            step.average()
            assert isinstance(trainer._driver.attempt.failure, CollectiveError)
    assert (positions, trainer.position) == ([0, 0], 1)


def fails_once(store: Any, **options: Any) -> None:
    """Makes one update on one rank, in two attempts."""
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), **options)
    trainer.local("attempt")
    for attempt, step in enumerate(trainer.steps(1)):
        if attempt == 0:
            trainer._driver.participants.leave_group(step.iteration)


def test_a_failed_attempt_is_logged_with_its_duration(
    store: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "coxless")
    Clock().installed(monkeypatch, "training.driver.step_effects", "training.driver.context")  # they note the start
    Clock().installed(monkeypatch, "training.driver.driver").sleep(7.5)
    fails_once(store)
    assert re.findall(r"attempt 1 at position 0 failed here: .* \(after (.*) s\)", caplog.text) == ["7.5"]


def test_an_observer_is_told_that_an_update_is_committed_only_if_it_is_applied(store: Any) -> None:
    seen = []
    fails_once(store, observer=lambda name, _, details: seen.append(details.get("committed", name)))
    assert [each for each in seen if each in ("failed", "applied", True, False)] == [
        False,  # the ranks join
        *("failed", False),
        *(True, "applied"),
        False,  # the vote on the end of the loop
    ]

"""An elastic function gives with faults what it gives without: real processes, and a sum that shows every step."""

from datetime import timedelta
from functools import partial

import pytest

from coxless_traces.testkit import fail_every_collective, freeze_at, kill_at
from tests.impl.training.elastic.driver import counter
from tests.impl.training.elastic.driver.counter import STEPS, TOTAL

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback")]


def undisturbed(ranks):
    return tuple((TOTAL, list(range(rank, 12 * STEPS, ranks)), [ranks] * STEPS) for rank in range(ranks))


def test_kills_before_and_after_a_vote_at_the_end_and_after_the_call_change_nothing(crew, tmp_path):
    places = [("step@0", 1), ("step@2", 0), ("voted@4", 2), ("end@0", 0), ("after@0", 0)]
    ended = crew(3, counter.waits, *(kill_at(f"place.{place}", rank) for place, rank in places), cwd=tmp_path)
    assert ended.results == undisturbed(3)
    assert float((tmp_path / "result").read_text()) == TOTAL


@pytest.mark.long
def test_a_failure_of_each_collective_in_turn_changes_nothing(crew, tmp_path):
    ended = crew(3, partial(counter.waits, max_attempts=1000), fail_every_collective(), cwd=tmp_path)
    assert ended.results == undisturbed(3)
    assert len(ended.failed) >= 2 * STEPS + 1


@pytest.mark.long
def test_a_rank_that_dies_in_or_before_a_second_call_gets_the_result_of_the_first(crew, tmp_path):
    faults = kill_at("place.between@0", 0), kill_at("place.step@5", 1)
    assert crew(2, counter.twice, *faults, cwd=tmp_path).results == ((sum(range(24)), TOTAL),) * 2


@pytest.mark.long
def test_without_rank_0_another_takes_its_place_and_its_private_state(crew, tmp_path):
    at_once = partial(counter.waits, wait=timedelta(0))
    results = crew(3, at_once, kill_at("place.step@3", 0), restart=False, cwd=tmp_path).results
    assert results[1] == (TOTAL, [*range(0, 36, 3), *range(36, 12 * STEPS, 2)], [3] * 3 + [2] * (STEPS - 3))
    assert float((tmp_path / "result").read_text()) == TOTAL


@pytest.mark.long
def test_a_rank_that_nobody_waits_for_is_taken_in_again_and_each_sample_counts_once(crew, tmp_path):
    results = crew(3, counter.goes_on_until_all_are_back, kill_at("place.step@3", 1), cwd=tmp_path).results
    assert {weight for weight, *_ in results} == {sum(range(12 * 150))}
    assert sorted(sample for _, samples, _ in results for sample in samples) == list(range(12 * 150))
    assert results[0][2][-1] == 3


@pytest.mark.long
def test_a_frozen_rank_is_waited_for_and_gets_the_state(crew, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_HEARTBEAT_INTERVAL", "0.5")
    monkeypatch.setenv("COXLESS_HEARTBEAT_TIMEOUT", "3")
    frozen = freeze_at("place.step@3", 0, duration=timedelta(seconds=6))
    assert crew(2, counter.waits, frozen, cwd=tmp_path).results == undisturbed(2)

"""An elastic function gives with faults what it gives without: real processes, and a sum that shows every step."""

import os
import threading
from datetime import timedelta
from pathlib import Path

import pytest

import coxless
from coxless._internal.introspection.frames import function_of, stack_of
from coxless_traces.testkit import freeze_at, kill_at, lose_store_at, reached
from tests.impl.savepoints.decorator import counter
from tests.impl.savepoints.decorator.counter import STEPS, TOTAL
from tests.project.tiers.polling import until

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback")]


def undisturbed(ranks):
    return tuple((TOTAL, list(range(rank, 12 * STEPS, ranks)), [ranks] * STEPS) for rank in range(ranks))


@pytest.mark.long
def test_kills_before_and_after_a_step_at_the_end_and_after_the_call_change_nothing(crew, tmp_path):
    places = [("step@0", 1), ("step@2", 0), ("stepped@4", 2), ("end@0", 0), ("after@0", 0)]
    ended = crew(3, counter.once, *(kill_at(f"place.{place}", rank) for place, rank in places), cwd=tmp_path)
    assert ended.results == undisturbed(3)
    assert float((tmp_path / "result").read_text()) == TOTAL


@pytest.mark.long
def test_the_points_of_a_released_test_still_strike(crew, tmp_path):
    faults = kill_at("sign@0", 0), kill_at("arrive@4", 1), kill_at("applied@7", 0), lose_store_at("collective#9", 1)
    assert crew(2, counter.once, *faults, cwd=tmp_path).results == undisturbed(2)


@pytest.mark.long
@pytest.mark.parametrize(("place", "restarts"), [("step@5", (0, 1)), ("between@0", (1, 1))])
def test_a_rank_that_dies_in_or_before_a_second_call_gets_the_result_of_the_first(crew, tmp_path, place, restarts):
    results = crew(2, counter.twice, kill_at(f"place.{place}", 1), cwd=tmp_path).results
    assert results == tuple((sum(range(24)), TOTAL, each) for each in restarts)


def twice_with_rank_0_ahead():
    def tell_when_it_waits():
        until(lambda: "_barrier" in map(function_of, stack_of(threading.main_thread().ident)))
        Path("waits").touch()

    first = coxless.elastic(counter.train)(2)
    if os.environ["RANK"] == "0" and not counter.restarts():
        threading.Thread(target=tell_when_it_waits, daemon=True).start()
    else:
        until(Path("waits").exists)
    reached("between")
    return first[0], coxless.elastic(counter.train)()[0], counter.restarts()


def test_a_survivor_in_a_second_call_restarts_with_a_rank_that_resumes_the_first(crew, tmp_path):
    results = crew(2, twice_with_rank_0_ahead, kill_at("place.between@0", 1), cwd=tmp_path).results
    assert results == ((sum(range(24)), TOTAL, 1),) * 2


@pytest.mark.long
def test_a_rank_that_dies_in_a_second_call_gets_the_model_of_the_first_back(crew, tmp_path):
    results = crew(2, counter.leaves_its_model, kill_at("place.step@5", 1), cwd=tmp_path).results
    assert results == ((TOTAL, sum(range(24)), 1),) * 2


@pytest.mark.long
def test_the_scripts_longer_timeout_holds_at_the_end_of_the_function(crew):
    assert crew(2, counter.evaluates_long_at_its_end).results == (0, 0)


@pytest.mark.parametrize(("step", "restarts"), [(0, 1), (5, 0)])
def test_a_survivor_keeps_a_model_from_outside_only_if_a_savepoint_restores_it(
    crew, tmp_path, monkeypatch, step, restarts
):
    monkeypatch.setenv("COXLESS_SAVEPOINT_EVERY", "3")
    results = crew(2, counter.with_a_model_from_outside, kill_at(f"place.stepped@{step}", 1), cwd=tmp_path).results
    assert results == ((TOTAL, restarts), (TOTAL, 1))


@pytest.mark.long
def test_a_forgotten_track_is_told_and_never_trains_twice_on_one_model(crew, capsys):
    assert crew(2, counter.forgets_track, kill_at("place.stepped@0", 1)).results == ((-1, 1), (-1, 1))
    assert "no state is tracked" in capsys.readouterr().out


@pytest.mark.long
def test_without_rank_0_another_takes_its_place_and_its_state(crew, tmp_path):
    results = crew(3, counter.once, kill_at("place.step@3", 0), restart=False, cwd=tmp_path).results
    assert results[1] == (TOTAL, [*range(0, 36, 3), *range(36, 12 * STEPS, 2)], [3] * 3 + [2] * (STEPS - 3))
    assert float((tmp_path / "result").read_text()) == TOTAL


def test_a_broken_device_ends_only_its_own_process_and_the_others_go_on_without_it(crew, tmp_path, monkeypatch):
    monkeypatch.setattr("coxless_traces.testkit.crew.RESTARTS", 3)
    first, broken, last = crew(3, counter.on_a_device_that_breaks, cwd=tmp_path).results
    assert (broken, (tmp_path / "uses").read_text()) == (None, "xxxx")
    for (weight, _, sizes), restarts in (first, last):
        assert (weight, sizes, restarts) == (TOTAL, [3] * 3 + [2] * (STEPS - 3), 0)


@pytest.mark.long
def test_a_frozen_rank_is_waited_for(crew, tmp_path):
    frozen = freeze_at("place.step@3", 0, duration=timedelta(seconds=2))
    ended = crew(2, counter.once, frozen, cwd=tmp_path)
    assert ended.results == undisturbed(2)
    assert "rank_failed" not in [each["event"] for each in ended.events]

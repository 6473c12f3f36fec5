"""Real processes and real kills. The reference is the unmodified script on plain torch.distributed."""

import os
import subprocess
import sys
from datetime import timedelta
from functools import partial

import pytest
import torch

from coxless_traces.testkit import fail_every_collective, kill_at
from tests.impl.training.elastic.large_path import as_large
from tests.impl.training.elastic.tracked import situations
from tests.impl.training.elastic.tracked.situations import (
    caught,
    elastic,
    plain,
    split_by_each_rank,
    steps,
    usual,
    with_metrics,
)

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("loopback")]


def check_usual(crew, torchrun, folder, ranks, *faults, run=elastic):
    (calm := folder / "calm").mkdir()
    expected = torchrun(ranks, partial(plain, usual), cwd=calm).results
    ended = crew(ranks, partial(run, usual, max_attempts=1000), *faults, cwd=folder)
    assert (expected[0]["best"], expected[0]["epoch"], len(expected[0]["norms"])) == (90, 3, 12)
    assert ended.results == expected
    for name in ("best.pt", "final.pt"):
        torch.testing.assert_close(torch.load(folder / name), torch.load(calm / name), rtol=0, atol=0)
    assert "cannot carry" not in "".join(ended.output)
    return ended


def test_kills_in_training_evaluation_and_saving_leave_the_same_weights_scores_and_files(crew, torchrun, tmp_path):
    places = [("stepped@1", 1), ("best@1", 0), ("trained@2", 1), ("evaluating@3", 0), ("final@0", 0)]
    check_usual(crew, torchrun, tmp_path, 2, *(kill_at(f"place.{place}", rank) for place, rank in places))


@pytest.mark.long
def test_so_do_they_for_a_large_model_of_which_only_the_differences_travel(crew, torchrun, tmp_path):
    kills = (kill_at(f"place.{place}", rank) for place, rank in [("stepped@11", 1), ("best@1", 0), ("trained@2", 2)])
    check_usual(crew, torchrun, tmp_path, 3, *kills, run=partial(as_large, elastic))


@pytest.mark.long
def test_so_does_a_failure_of_each_collective_in_turn(crew, torchrun, tmp_path):
    assert len(check_usual(crew, torchrun, tmp_path, 3, fail_every_collective()).failed) > 50


@pytest.mark.long
def test_each_ranks_metrics_outlive_it_and_an_accumulation_is_made_again_as_a_whole(crew, torchrun):
    faults = kill_at("place.batch@2", 1), kill_at("place.batch@13", 0)
    expected = torchrun(2, partial(plain, with_metrics), preload=["torchmetrics"]).results
    assert crew(2, partial(elastic, with_metrics), *faults, preload=["torchmetrics"]).results == expected


@pytest.mark.long
def test_a_rank_that_returns_to_others_who_went_on_takes_their_place_in_the_loops(crew, torchrun):
    expected = torchrun(3, partial(plain, steps, 40, "fewer")).results[0]
    for result in crew(3, partial(elastic, steps, 40, "fewer", wait=timedelta(0)), kill_at("place.step@5", 0)).results:
        assert (result["made"], result["sizes"]) == (160, [3, 2, 3])
        torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=1e-5)


@pytest.mark.long
def test_after_the_death_of_all_ranks_dropout_goes_on_from_the_checkpoint_to_the_bit(crew, torchrun, tmp_path):
    script = partial(elastic, steps, 4, checkpoint=tmp_path / "saved", every=2)
    expected = torchrun(2, partial(plain, steps, 4)).results
    assert crew(2, script, kill_at("place.step@9", 0), kill_at("place.step@9", 1)).results == expected


@pytest.mark.long
def test_a_rank_that_hangs_in_a_step_is_ended_and_not_the_healthy_one(torchrun, tmp_path, monkeypatch, request):
    monkeypatch.setenv("COXLESS_HEARTBEAT_INTERVAL", "0.5")
    monkeypatch.setenv("PYTHONPATH", str(request.config.rootpath), prepend=os.pathsep)
    line = [sys.executable, "-m", "coxless", "run", "--ranks", "2", "--min-ranks", "2", situations.__file__]
    ended = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert "rank 1 is evicted" in ended.stdout + ended.stderr
    assert torch.load(tmp_path / "result1.pt") == torchrun(2, partial(plain, steps, 4)).results[1]


@pytest.mark.long
def test_a_nan_ends_the_job_with_an_error_and_leaves_a_finite_checkpoint(crew, tmp_path):
    for told in crew(2, partial(caught, steps, 10, "nan", checkpoint=tmp_path, every=4, max_attempts=1)).results:
        assert "NaN" in told
    models = [torch.load(each)["model"] for each in tmp_path.glob("position-*.pt")]
    assert any(model and all(each.isfinite().all() for each in model.values()) for model in models)


@pytest.mark.long
def test_a_split_that_differs_between_the_ranks_is_refused_before_any_step(crew, tmp_path):
    for told in crew(2, partial(caught, split_by_each_rank, max_attempts=1), cwd=tmp_path).results:
        assert "has other samples, or another order, on each rank" in told
    assert not (tmp_path / "trained").exists()


@pytest.mark.long
def test_a_survivor_that_skips_all_its_larger_batches_does_not_end_well(crew):
    script = partial(caught, steps, 4, "skips", wait=timedelta(0), max_attempts=2)
    told = crew(2, script, kill_at("place.step@5", 1), restart=False).results[0]
    assert "NoProgressError: the loops have made no update" in told

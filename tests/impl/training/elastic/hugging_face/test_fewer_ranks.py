"""With fewer ranks the global batch stays where they divide it, and the log says what changes."""

import pytest
import torch

pytest.importorskip("transformers", reason="transformers is not installed")
pytest.importorskip("peft", reason="peft is not installed")

from coxless.integrations.transformers.layout import Layout, batches_done, fitted
from coxless_traces.testkit import kill_at
from tests.impl.training.elastic.hugging_face import scripts


@pytest.mark.parametrize(
    ("full", "size", "expected"),
    [
        (Layout(4, 8, 1), 2, Layout(2, 8, 2)),
        (Layout(3, 4, 1), 2, Layout(2, 3, 2)),
        (Layout(8, 4, 2), 7, Layout(7, 3, 3)),
        (Layout(3, 1, 1), 2, Layout(2, 1, 1)),
    ],
)
def test_a_batch_never_grows_and_the_global_one_shrinks_by_less_than_a_sample_a_rank(full, size, expected):
    assert fitted(full, size) == expected


def test_a_change_of_layout_leaves_out_no_sample_and_repeats_less_than_an_update():
    before = Layout(8, 4, 2)
    for size in range(1, 8):
        now = fitted(before, size)
        for updates in range(30):
            batches = batches_done(2 * updates, before=before, now=now, whole=False, length=10_000)
            repeated = updates * before.global_batch - batches * now.batch * size
            assert 0 <= repeated < (1 if before.global_batch % size == 0 else now.global_batch)


def test_an_epoch_whose_last_update_was_incomplete_stays_done():
    assert batches_done(5, before=Layout(3, 1, 2), now=Layout(2, 1, 3), whole=True, length=8) == 8


def close_to(result, expected):
    torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=1e-5)
    assert result["output"][:2] == pytest.approx(expected["output"][:2], abs=1e-5)
    assert result["log"] == [pytest.approx(line, rel=1e-4) for line in expected["log"]]


WITHOUT_NOISE = {"dropout": 0.0, "optim": "sgd", "gradient_accumulation_steps": 1, "per_device_eval_batch_size": 1}


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize("loss", [{}, {"subclass": scripts.with_a_mean_as_loss}], ids=["by tokens", "own mean"])
def test_two_of_three_ranks_train_on_the_same_batches_and_log_the_same_means(both, loss):
    options = WITHOUT_NOISE | {"samples": 36, "per_device_train_batch_size": 4, "logging_steps": 3}
    options |= {"train_sampling_strategy": "group_by_length"} | loss
    expected, ended = both(options, kill_at("place.stepping@2", rank=0), ranks=3, restart=False, wait=0)
    close_to(ended.results[1], expected[0])
    assert "the global batch stays 12 samples: each accumulates 2 batches of 3 instead of 1 of 4" in ended.output[1]


@pytest.mark.processes
@pytest.mark.long
def test_a_rank_that_comes_back_counts_an_early_stop_as_the_others(both):
    options = WITHOUT_NOISE | {"samples": 16, "num_train_epochs": 9, "logging_steps": 3, "eval_strategy": "epoch"}
    options |= {"metric_for_best_model": "loss", "callbacks": [scripts.patient, scripts.WaitsForAll]}
    expected, ended = both(options, kill_at("place.stepping@2", rank=1), wait=0)
    for result in ended.results:
        close_to(result, expected[0])
    assert ended.results[1]["output"][0] == 12
    assert "with 1 of 2 ranks" in ended.output[0]


@pytest.mark.processes
@pytest.mark.long
def test_a_global_batch_that_does_not_divide_is_logged_and_the_schedule_stays(both):
    options = WITHOUT_NOISE | {"samples": 9, "per_device_train_batch_size": 1, "logging_steps": 1}
    expected, ended = both(options, kill_at("place.stepping@2", rank=2), ranks=3, restart=False, wait=0)
    rates = [[line.get("learning_rate") for line in each[0]["log"]] for each in (expected, ended.results)]
    assert rates[0] == rates[1]
    assert "the global batch is 2 samples instead of 3" in ended.output[0]

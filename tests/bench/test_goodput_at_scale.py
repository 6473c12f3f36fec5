"""The projection of the goodput to large jobs."""

import pytest
from bench.scale.goodput import Agreement, lost_with_checkpoints, predict

MEASURED = {
    "step_seconds": 1.0,
    "systems": {
        "coxless": {"lost_per_failure": [2.0, 1.0, 3.0]},
        "torchrun": {"checkpoint_seconds": 2.0, "restart_seconds": 100.0},
    },
}


def test_no_interval_of_checkpoints_loses_less_than_the_one_that_is_taken():
    by_trying = min((2 * 10_000 / interval + interval / 2 + 100, interval) for interval in range(1, 1000))
    assert lost_with_checkpoints(2, 100, 10_000) == pytest.approx(by_trying[::-1])


def test_the_agreement_in_each_step_counts_against_coxless():
    column = predict(MEASURED, 864, Agreement(each_step=0.25, death=3, admission=5), rank_days=100)  # each 10,000 s
    assert column["coxless: lost per failure"] == "10 s"
    assert column["goodput with checkpoints"] == "97.09 %"  # 10,000 of 10,300 s
    assert column["goodput of coxless, steps of 1.0 s as measured"] == "79.92 %"  # 4/5 of 10,000 of 10,010 s
    assert column["goodput of coxless, steps of 10 s"] == "97.38 %"
    assert column["coxless has the higher goodput with steps of"] == "8.9 s to 280 s"

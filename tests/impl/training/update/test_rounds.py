"""How often a healthy step waits for the network. Collectives that are under way together count as one round."""

from collections import Counter

import pytest
from torch import nn

from coxless.training import DataParallel, EpochGroup
from tests.impl.training.loops.returning import dies, job
from tests.impl.training.ranks import TIMEOUT, build_with_sgd, loss_of, rows_at

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.mark.parametrize(
    ("habits", "rounds", "broadcasts"),
    [
        ("", 1, 0),
        ("buckets", 1, 0),
        ("reports", 1, 0),
        ("buffers", 1, 1),
        ("buffers, buckets, reports, a return", 1, 1),
        ("clipping, buckets, reports", 1, 0),
        # The second round tells what the loop bodies have changed after the average.
        ("clipping, buffers", 2, 1),
        ("clipping, a return", 2, 0),
        ("clipping, buffers, a return", 2, 1),
    ],
)
def test_a_step_makes_one_round_and_at_most_one_more_after_an_early_average(
    store, monkeypatch, habits, rounds, broadcasts
):
    def count(name):
        def counted(group, *arguments, **options):
            calls[name] += group.index == 0
            return real(group, *arguments, **options)

        real = getattr(EpochGroup, name)
        monkeypatch.setattr(EpochGroup, name, counted)

    def script(crew):
        model, optimizer = build_with_sgd(0)
        if "buffers" in habits:
            model.insert(0, nn.BatchNorm1d(6, affine=False))
        size = 64 if "buckets" in habits else 1 << 20
        trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, bucket_bytes=size)
        trainer.local("calls")
        for step in trainer.steps(7):
            dies(crew, 1, when="a return" in habits and step.position == 1)
            if step.index == 0:
                before[step.position] = calls.copy()
            (loss := loss_of(model, step.shard(rows_at(step.position)))).backward()
            if "reports" in habits:
                step.report(loss=loss)
            if "clipping" in habits:
                step.average()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    calls, before = Counter(), {}
    count("finish_unconfirmed")
    count("start_broadcast")
    job(store, 3, script, returns="a return" in habits)
    assert before[6] - before[5] == Counter(finish_unconfirmed=rounds, start_broadcast=broadcasts)

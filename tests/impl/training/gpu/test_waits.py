"""A step waits for its device once, and still knows its reports, its changed buffers and a NaN."""

import math
from functools import partial

import pytest
import torch
from torch import nn

import coxless
from coxless.training import DataParallel
from coxless_traces.testkit.gpu import FakeNccl, blocking_copies, gpu

pytestmark = pytest.mark.processes
STEPS, STEADY, COUNTS, NAN = 12, (6, 7, 8), 9, 10
X = torch.randn(STEPS, 6, 4, generator=torch.Generator().manual_seed(0))


def train(device, *, clips):
    """Returns the blocking copies of the steady steps, and what the run has given."""
    torch.manual_seed(0)
    device = gpu() if device else torch.device("cpu")
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))
    model.register_buffer("rare", torch.zeros(3))
    model, data, marks, reports = model.to(device), X.to(device), {}, []
    optimizer, backend = torch.optim.SGD(model.parameters(), 0.1), "gloo" if data.is_cpu else FakeNccl
    with coxless.join_from_env() as crew, blocking_copies() as copies:
        trainer = DataParallel(crew, model, optimizer, backend=backend, bucket_bytes=64)
        trainer.local("copies")
        for step in trainer.steps(STEPS):
            marks[step.position] = len(copies)
            reports += [trainer.reported.mean("loss"), trainer.reported.sum("rows"), trainer.reported.any("late")]
            x = step.shard(data[step.position])
            loss = model(x).square().mean()
            (loss * (math.nan if (step.position, step.index) == (NAN, 0) else 1)).backward()
            step.report(loss=loss, late=loss > 0 if step.position > 7 else loss < 0)
            for row in x:
                step.report(rows=row.sum())
            if step.position == COUNTS:
                model.rare += 1 + step.index
            if clips:
                step.average()
                nn.utils.clip_grad_norm_(model.parameters(), 0.5, foreach=False)
    state = {name: each.cpu() for name, each in model.state_dict().items()}
    return [marks[each + 1] - marks[each] for each in STEADY], (reports, state)


@pytest.mark.parametrize(("ranks", "clips"), [(1, True), (2, False)], ids=["alone, with clipping", "two ranks"])
def test_a_steady_step_waits_once_and_gives_what_it_gives_on_the_cpu(crew, ranks, clips):
    on_cpu, on_device = (crew(ranks, partial(train, each, clips=clips)).results for each in (False, True))
    for (waits, found), (_, expected) in zip(on_device, on_cpu, strict=True):
        assert waits == [1] * len(STEADY)
        torch.testing.assert_close(found, expected, equal_nan=True)
        assert found[1]["rare"].tolist() == [1, 1, 1] and all(each.isfinite().all() for each in found[1].values())


def with_an_unusable_device():
    model, attempts = nn.Linear(4, 1).to(gpu()), []
    stream = torch.fakegpu.current_stream()

    def sticky():
        raise RuntimeError("CUDA error: device-side assert triggered")

    with coxless.join_from_env() as crew:
        trainer = DataParallel(crew, model, torch.optim.SGD(model.parameters(), 0.1))
        trainer.local("attempts", "stream")
        with pytest.raises(RuntimeError, match="CUBLAS_STATUS_EXECUTION_FAILED"):  # noqa: PT012
            for step in trainer.steps(2):
                with step:
                    attempts.append(step.position)
                    if len(attempts) == 1:
                        raise RuntimeError("CUDA out of memory")
                    if step.position == 1:
                        stream.query = sticky
                        raise RuntimeError("CUBLAS_STATUS_EXECUTION_FAILED")
                    model(X[0].to(gpu())).mean().backward()
        with pytest.raises(RuntimeError, match="this state is a mixture"):
            trainer.state_dict()
        crew.leave()
    return attempts


def test_a_rank_whose_device_is_unusable_ends_and_gives_its_state_up(crew):
    assert crew(1, with_an_unusable_device).results == ([0, 0, 1],)

"""On a GPU too, the Trainers of a crew give what they give in one process, in each precision and through a kill."""

import pytest

from tests.gpu.jobs import shares_job
from tests.impl.integrations.jobs import Job

pytestmark = pytest.mark.real_gpu
OVERFLOW = {"scale": 1024.0, "overflow": 3}
"""From the default scale, a rank's micro-batch could overflow where the global batch does not."""
GENTLE = {"load_best_model_at_end": False, "learning_rate": 0.002}
OPTIONS = {
    ("transformers", "float32"): {},
    ("transformers", "bfloat16"): {"arguments": GENTLE | {"bf16": True}},
    ("transformers", "float16"): {"arguments": GENTLE | {"fp16": True}, **OVERFLOW},
    ("lightning", "float32"): {},
    ("lightning", "bfloat16"): {"arguments": {"precision": "bf16-mixed"}, "rate": 0.01},
    ("lightning", "float16"): {"rate": 0.01, **OVERFLOW},
}
TOLERANCES = {"float32": 1e-4, "bfloat16": 1e-2, "float16": 2e-3}


@pytest.mark.parametrize(
    ("script", "precision"), [pytest.param(*each, marks=shares_job("-".join(each), 90)) for each in OPTIONS]
)
def test_the_first_rank_dies_and_returns_and_the_result_is_that_of_one_process(gpus, monkeypatch, script, precision):
    first = gpus.environment().get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    for name, value in gpus.environment(CUDA_VISIBLE_DEVICES=first, NCCL_IB_DISABLE=1).items():
        monkeypatch.setenv(name, value)
    options = OPTIONS[script, precision] | {"cold": True, "patience": gpus.for_long_jobs().patience}
    job, plain = (Job(script, gpus.folder / each) for each in ("crew", "plain"))
    try:
        job.run(faults=[["forward", 0, 5]], awaits=True, **options)
    finally:
        gpus.logs.mkdir(parents=True, exist_ok=True)
        (job.folder / "output.txt").replace(gpus.logs / f"{gpus.folder.name}.txt")
    plain.run(plain=True, **options)
    assert {each["device"] for each in job.notes("update")} == {"cuda"}
    assert len({each["pid"] for each in job.notes("update", 0)}) == 2
    job.check_survival(1)
    if precision == "float32":
        job.check(plain, tolerance=TOLERANCES[precision])
    else:  # a rounding can change a prediction, and so the logs
        job.check(plain, tolerance=TOLERANCES[precision], lines=False, only=["weights", "state", "scale"])
    assert job.result()["scale"] == (OVERFLOW["scale"] / 2 if precision == "float16" else None)

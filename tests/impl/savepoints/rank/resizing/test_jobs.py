"""A job that is stopped, and resumed with other numbers of ranks, trains as the unmodified script does."""

import json
from itertools import pairwise
from pathlib import Path

import pytest

from tests.impl.savepoints.jobs import Job, real_jobs, unmodified

pytestmark = real_jobs
SCRIPT = Path(__file__).with_name("training.py")


def run(sizes, folder, *, script=SCRIPT, stops=(2, 13), kill=None, **variables):
    """One job for each size. All but the last are stopped, in the middle of an epoch."""
    faults = ",".join([f"stop:0:{step}" for step in stops[: len(sizes) - 1]] + [f"kill:0:{kill}"])
    settings = {"every": 2, "restarts": 1 if kill else 0, "checkpoint": folder / "checkpoints", "FAULTS": faults}
    jobs = []
    for size in sizes:
        (folder / "run_stopping").unlink(missing_ok=True)
        jobs.append(Job(script, size, folder, **settings, **variables).run())
    return jobs


def numbers(result):
    return json.loads(result.removeprefix("result"))


def check(sizes, folder, *, script=SCRIPT, kill=None, **variables):
    jobs = run(sizes, folder, script=script, kill=kill, **variables)
    errors = "\n".join(job.errors for job in jobs)
    assert jobs[-1].code == 0, errors
    assert all(after.steps()[0] == before.steps()[-1] + 1 for before, after in pairwise(jobs))
    assert sum(len(job.told("savepoint_resumed", "position")) for job in jobs) >= bool(kill)
    expected = unmodified(script, sizes[0], **variables)
    for rank, result in jobs[-1].results.items():
        assert numbers(result) == pytest.approx(numbers(expected[min(rank, sizes[0] - 1)]), abs=1e-12), errors
    assert len(jobs[-1].results) == sizes[-1]
    assert "cannot carry" not in errors and "not there" not in errors
    return jobs


def draws(jobs):
    return [each for job in jobs for _, _, line in job.lines if line.startswith("own") for each in line.split()[1:]]


def test_ddp_keeps_its_updates_and_schedule_with_a_fixed_batch_that_does_not_divide(tmp_path):
    # Batches of 10, and a last one of 2, which leaves a rank without a sample.
    jobs = check([2, 3], tmp_path, WITH="ddp fixed", BATCH=5, SAMPLES=52)
    assert len(set(draws(jobs))) == len(draws(jobs))
    assert "own state where that differed: `total`." in jobs[1].errors
    assert "put back `main:last`, `main:updates`, `scheduler.lr_lambdas[0].updates`." in jobs[1].errors
    assert "has computed other values for `parts` (was 2, is 3), `size` (was 2, is 3). A learning" in jobs[1].errors


def case(sizes, features, **more):
    return pytest.param(sizes, {"WITH": features, **more}, id=f"{features} {sizes}")


@pytest.mark.long
@pytest.mark.parametrize(
    ("sizes", "variables"),
    [
        case([3, 2, 3], "fsdp fixed accumulating kept_gradients", BATCH=3, SAMPLES=51, kill=10),
        case([4, 3], "hsdp"),
        case([4, 2], "fsdp tensor"),
        case([2, 3], "by_hand summed"),
    ],
)
def test_a_layout_shrinks_and_grows(sizes, variables, tmp_path):
    check(sizes, tmp_path, **variables)


@pytest.mark.long
def test_gradients_that_wait_for_their_all_reduce_count_once(tmp_path):
    job = check([2, 1], tmp_path, script=SCRIPT.with_name("by_steps.py"))[1]
    assert "mean of `1.bias.grad`, `1.weight.grad`" in job.errors and "another size to `by_rank`" in job.errors
    assert "cannot keep its global batch" not in job.errors and "cannot see" not in job.errors


@pytest.mark.long
def test_zero_is_partitioned_anew_and_a_new_ranks_worker_draws_its_own_numbers(tmp_path):
    grown = check([2, 3], tmp_path, WITH="ddp zero accumulating worker")[1:]
    assert len(set(draws(grown))) == len(draws(grown))


@pytest.mark.long
def test_metrics_an_average_on_rank_0_and_random_streams_pass_through_a_single_rank(tmp_path):
    pytest.importorskip("torchmetrics", reason="torchmetrics is not installed")
    jobs = check([2, 1, 2], tmp_path, WITH="ddp metric rank_0_average")
    assert len(set(draws(jobs))) == len(draws(jobs))


@pytest.mark.long
@pytest.mark.parametrize(("sizes", "variables"), [case([1, 2], "fsdp plain_alone sliced"), case([2, 1], "ddp common")])
def test_a_script_that_slices_its_own_batches_goes_on_with_one_warning(sizes, variables, tmp_path):
    jobs = check(sizes, tmp_path, **variables)
    assert jobs[1].errors.count("cannot see the script's batch size") == 1
    assert len(set(draws(jobs))) == len(draws(jobs))


@pytest.mark.long
def test_batch_norm_statistics_and_the_errors_of_power_sgd_are_named(tmp_path):
    job = run([2, 1], tmp_path, WITH="ddp norm power_sgd")[1]
    assert job.code == 0, job.errors
    assert "differed: `3.running_mean`, `3.running_var`, `communication hook 0`, `total`." in job.errors


@pytest.mark.long_after_first
@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"script": "layouts.py", "LAYOUT": "diloco"}, "the ranks hold different"),
        ({"WITH": "stages"}, "only one of the ranks 0 and 1 trains '5.bias'"),
        ({"WITH": "ddp stream"}, "reads a stream"),
        ({"WITH": "ddp unshared"}, "has a sampler that does not divide the data"),
    ],
)
def test_what_would_change_the_training_is_refused(variables, cause, tmp_path, caplog):
    refused = run([2, 1], tmp_path, **variables)[1]
    assert refused.code != 0 and not refused.results and not refused.steps()
    assert "The world size was 2 at the savepoint, and cannot become 1" in caplog.text and cause in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("stop", [4, 8], ids=["a short first update", "and then the last of the epoch"])
def test_accumulation_by_the_world_size_is_refused_and_nothing_is_lost(stop, tmp_path, caplog):
    variables = {"WITH": "ddp fixed compensating", "BATCH": 2}
    _, refused, resumed = run([2, 1, 2], tmp_path, stops=[stop], **variables)  # half way through a group of four
    assert refused.code != 0 and "an update takes 4 batches of 'loader' and took 2" in caplog.text
    assert resumed.results == unmodified(SCRIPT, 2, **variables), resumed.errors

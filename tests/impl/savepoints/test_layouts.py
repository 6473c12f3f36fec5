"""However a model is spread, a job with a kill gives the bits of the unmodified script."""

import pytest

from tests.impl.savepoints.jobs import Job, real_jobs, unmodified

pytestmark = real_jobs
LAYOUTS = {
    "fsdp": 2,
    "ddp": 3,
    "tensor": 2,
    "pipeline": 2,
    "zero": 2,
    "diloco": 2,
    "fsdp_tensor": 4,
    "hsdp": 4,
    "single": 1,
    "rank_0_average": 2,
    "local_sgd": 2,
    "power_sgd": 2,
    "bucket_views": 3,
    "static_graph": 3,
}
GATE = "fsdp", "pipeline"  # test_faults.py has DDP


def cases(numbers):
    def marks(layout):
        return [pytest.mark.long] * (layout not in GATE)

    return [pytest.param(*each, marks=marks(each[0])) for each in numbers.items()]


@pytest.mark.parametrize(("layout", "ranks"), cases(LAYOUTS))
def test_a_killed_rank_changes_no_bit(layout, ranks, tmp_path):
    job = Job("layouts.py", ranks, tmp_path, every=5, LAYOUT=layout, FAULTS=f"kill:{ranks - 1}:13").run()
    assert (job.code, job.results) == (0, unmodified("layouts.py", ranks, LAYOUT=layout)), job.errors
    assert "coxless" not in job.errors
    # Where the ranks' weights part, a savepoint finds that out, and is taken again a few steps later.
    assert [5 < position <= 13 for position in job.told("savepoint_resumed", "position")] == [True]


@pytest.mark.long
def test_three_ddp_ranks_resume_from_before_their_buckets_were_rebuilt(tmp_path):
    job = Job("layouts.py", 3, tmp_path, every=1, LAYOUT="ddp", FAULTS="kill:0:1").run()
    assert job.told("savepoint_resumed", "position") == [1]
    assert (job.code, job.results) == (0, unmodified("layouts.py", 3, LAYOUT="ddp")), job.errors


@pytest.mark.long
@pytest.mark.parametrize("every", [1, 4])
def test_uneven_inputs_with_join_have_savepoints_and_block_nobody(every, tmp_path, caplog):
    job = Job("epochs.py", 2, tmp_path, every=every, UNEVEN=1, FAULTS="kill:0:9,kill:1:8").run()
    assert (job.code, job.results) == (0, unmodified("epochs.py", 2, UNEVEN=1)), job.errors
    assert [position > 0 for position in job.told("savepoint_resumed", "position")] == [True, True]
    assert not caplog.records


@pytest.mark.long_after_first
@pytest.mark.parametrize(("layout", "copies"), cases({"ddp": 1, "fsdp": 1, "diloco": 3}))
def test_what_ranks_have_in_common_is_kept_once(layout, copies, tmp_path):
    weights = 4 * (64 * 128 + 128 * 64 + 64 * 64)
    # The gradient, and Adam's two moments. DiLoCo has in common only the anchor, its gradient and its momentum.
    distinct = 4 * weights * copies + 3 * weights * (layout == "diloco")
    job = Job("layouts.py", 3, tmp_path, every=7, LAYOUT=layout).run()
    rest = 3 * 45_000  # each rank's generators, biases and index
    assert distinct < job.told("savepoint_committed", "size")[-1] < distinct + rest


@pytest.mark.long
@pytest.mark.usefixtures("inexact")
def test_ddp_ranks_whose_weights_part_keep_their_own_and_the_user_is_told(tmp_path):
    job = Job("layouts.py", 2, tmp_path, every=3, LAYOUT="drifting", FAULTS="kill:0:13").run()
    assert (job.code, job.results) == (0, unmodified("layouts.py", 2, LAYOUT="drifting")), job.errors
    assert job.told("savepoint_resumed", "position") == [12]
    assert "hold different values of '0.weight'" in job.errors


@pytest.mark.long
@pytest.mark.parametrize("kind", ["variable", "named"])
def test_dtensors_of_the_scripts_own_come_back(kind, tmp_path):
    job = Job("layouts.py", 2, tmp_path, every=5, LAYOUT="fsdp", AVERAGE=kind, FAULTS="kill:1:7").run()
    assert (job.code, job.results) == (0, unmodified("layouts.py", 2, LAYOUT="fsdp", AVERAGE=kind)), job.errors
    assert "cannot carry" not in job.errors

"""A broken machine is left out, and a bug of the script is not taken for one."""

import re

import pytest

from tests.impl.savepoints.jobs import real_jobs, unmodified

pytestmark = [*real_jobs]


@pytest.fixture(autouse=True)
def hurry(tmp_path):
    (tmp_path / "hurry").touch()


@pytest.mark.long
def test_a_machine_whose_ranks_fail_at_each_start_is_named_and_left_out(machines):
    start = machines.job("paced.py", "--nnodes 2 --savepoints")
    broken, healthy = start(0, BROKEN="set-up"), start(1)
    assert broken.wait() == 1
    assert machines.finish(healthy, start(0)) == unmodified("paced.py", 2)
    for each in broken, healthy:
        assert re.search(r"machine 0 \(.*\) is left out: .* uncorrectable ECC error", each.output)


@pytest.mark.long
def test_a_bug_of_one_rank_ends_the_job_and_blames_no_machine(machines):
    start = machines.job("paced.py", "--nnodes 1:3 --savepoints", FAULTS="bug:1:20")
    for each in list(map(start, range(3))):
        assert (each.wait(), each.told("machine_left", "reason")) == (1, [])
        assert each.told("job_starting", "world_size") == [3] * 3
        assert re.search("the job ends: .* the batch is damaged", each.output)
    assert sum(each.output.count("Traceback") for each in machines.launchers) == 1
    assert (machines.launchers[0].rescued / "savepoint-000000020/manifest.json").exists()


@pytest.mark.long
@pytest.mark.parametrize("timeout", ["--collective-timeout", "--stall-timeout"])
def test_a_rank_that_hangs_is_named_by_the_machines_that_wait_for_it(machines, timeout):
    start = machines.job("paced.py", f"--nnodes 2 {timeout} 4 --savepoint-every 8", FAULTS="hang:1:20")
    waiting, hung = start(0), start(1)
    assert machines.finish(waiting, hung) == unmodified("paced.py", 2)
    assert (waiting.told("rank_failed", "rank"), waiting.told("job_starting", "position")) == ([1], [0, 16])
    assert "in strike" in hung.output, "its stack is printed"


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (("--savepoint-every 3", ""), "give all machines the same flags"),
        (("--checkpoint {}/a", "--checkpoint {}/b"), "/b"),
    ],
)
def test_machines_that_disagree_end_before_their_first_step(machines, flags, error):
    start = machines.job("paced.py", "--nnodes 2")
    for each in [start(node, own.format(machines.folder)) for node, own in enumerate(flags)]:
        assert each.wait() == 1
        assert error in each.output.partition("the job ends: ")[2]
    assert machines.steps() == []


@pytest.mark.long
def test_machines_may_differ_in_size(machines):
    start = machines.job("paced.py", "--world-size 3 --savepoint-every 8", FAULTS="lose:1:20")
    small, large = start(None, "--ranks 1"), start(None, "--ranks 2 --first-rank 1")
    large.wait()
    assert machines.finish(small, start(None, "--ranks 2 --first-rank 1")) == unmodified("paced.py", 3)
    assert small.told("job_starting", "position")[1] >= 8

"""How often a step of `DataParallel` makes the host wait for the GPU, which is idle after each such wait."""

import pytest

from tests.gpu.jobs import shares_job

pytestmark = shares_job("waits", 15)


@pytest.fixture(scope="module")
def seen(machine):
    job = machine.at(machine.folder / "waits").run("waits.py", 1, "--restarts", 0)
    assert job.code == 0
    return job.results[0]


def test_each_way_to_wait_is_counted_once(seen):
    assert len(seen["control"]) == 6, seen["control"]


@pytest.mark.parametrize("body", ["plain", "report, average and clip"])
def test_a_rank_that_is_alone_waits_at_most_once_in_a_steady_step(seen, body):
    most = max(seen["steps"][body], key=len)
    assert len(most) <= 1, most


@pytest.fixture(scope="module")
def survivor(machine):
    return machine.at(machine.folder / "two-ranks").run("two_ranks.py", 2, "--restarts", 0).results[0]


def test_an_average_in_the_loop_body_does_not_raise_the_peak_of_the_memory(survivor):
    without, with_average = survivor["peaks"]
    assert with_average <= 1.02 * without


@pytest.mark.stand_in
def test_the_stream_of_the_training_does_not_wait_for_a_collective_whose_abort_stalls(survivor):
    assert survivor["position"] == 18

"""Real jobs whose replicas are sharded. Each ends with the weights, losses and evaluations of a single process."""

import pytest

pytestmark = pytest.mark.processes


def kill(place, replica=1, rank=1, at=4, **more):
    return {"place": place, "replica": replica, "rank": rank, "at": at, **more}


def test_a_replica_under_fsdp_survives_the_kill_of_a_rank_of_another_which_comes_back(job):
    assert job.run(faults=[kill("forward", replica=0)], clip=True, micro=2, evaluate=[2, 5], keep=2) == [0, 0]
    job.check_survival(survivor=1, at=4)
    assert len(job.notes("once")) == 1 and len(job.notes("first", first=True)) == 1
    assert job.saved(0) == job.saved(1) == [10, 12]

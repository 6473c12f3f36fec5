"""The other ranks of `DataParallel` keep their processes after a kill, and so have to abort NCCL."""

import pytest
import torch

from tests.gpu.jobs import assert_same_bits

FLAGS = ("--min-ranks", 2, "--rejoin-timeout", 300, "--no-standby")


def check_weights(gpus, job, ranks):
    assert job.code == 0 and "its backend would not work" not in job.log
    for rank in range(ranks):
        assert_same_bits(job.results[rank]["learned"], job.results[0]["learned"])
        assert job.results[rank]["contexts"] == [rank % gpus.count]
    torch.testing.assert_close(job.results[0]["learned"], job.results[0]["expected"], rtol=0, atol=1e-5)


@pytest.mark.parametrize("backend", ["nccl", "gloo"])
def test_data_parallel_survives_a_kill_with_the_weights_of_plain_torch(gpus, backend):
    job = gpus.run("data_parallel.py", 2, *FLAGS, FAULTS="kill:1:6", BACKEND=backend)
    assert job.told("rank_restarted", "rank") == [1]
    check_weights(gpus, job, 2)


def test_the_survivors_keep_their_gpus_when_their_places_in_the_group_change(gpus):
    job = gpus.run("data_parallel.py", 3, *FLAGS, FAULTS="kill:0:6", BACKEND="nccl")
    assert job.told("rank_restarted", "rank") == [0]
    check_weights(gpus, job, 3)


def test_data_parallel_trains_on_one_gpu(gpus):
    check_weights(gpus, gpus.run("data_parallel.py", 1, BACKEND="nccl"), 1)

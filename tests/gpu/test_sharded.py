"""Two replicas under FSDP2, each on two GPUs."""

import re

import pytest
import torch

from tests.gpu.jobs import assert_same_bits


@pytest.mark.parametrize("backend", ["nccl", "gloo"])
def test_a_sharded_replica_survives_the_kill_of_a_rank_of_another_with_the_weights_of_plain_torch(gpus, backend):
    job = gpus.run_replicas("sharded.py", 2, 2, "--rejoin-timeout", 300, FAULTS="kill:3:6", BACKEND=backend)
    assert (job.code, sorted(re.findall(r"rank (\d) restarted", job.log))) == (0, ["2", "3"])
    for rank in range(4):
        assert_same_bits(job.results[rank]["learned"], job.results[0]["learned"])
    torch.testing.assert_close(job.results[0]["learned"], job.results[0]["expected"], rtol=0, atol=1e-5)
    # It has sent gradients during a backward pass, and has made steps alone.
    assert {(4, True), (2, False)} <= set(job.results[0]["sizes"])

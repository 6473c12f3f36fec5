"""What coxless assumes of NCCL. On the stand-in, a second abort or a use after the abort ends the process."""

import pytest
import torch

from tests.gpu.jobs import assert_same_bits, shares_job

GROUPS = shares_job("nccl-groups", 50)
OLD_LIMIT = {"TORCH_NCCL_NONBLOCKING_TIMEOUT": 15}
"""Torch 2.11 waits this long for a communicator."""


@pytest.fixture(scope="module")
def seen(machine):
    gpus = machine.at(machine.folder / "nccl-groups")
    return gpus.run_plain("nccl_groups.py", 2, TORCH_NCCL_ASYNC_ERROR_HANDLING=1, **OLD_LIMIT)[0]


@GROUPS
def test_a_copy_that_is_queued_behind_an_all_reduce_gets_the_sum_and_the_host_does_not_wait(seen):
    assert seen["ordered"] == (True, [3.0])


@GROUPS
def test_a_tensor_on_the_cpu_travels_as_a_copy(seen):
    assert seen["cpu"] == (False, [3.0, 3.0, 3.0])


@GROUPS
def test_a_rank_survives_an_abort_that_comes_while_it_looks_at_the_crew(seen):
    assert seen["slow look"]["error"] == "rank 1 has died"


@GROUPS
@pytest.mark.parametrize("place", ["a wait", "synchronize"])
def test_a_broken_link_between_living_ranks_costs_seconds(seen, place):
    assert "NCCL" in seen[f"cut in {place}"]["error"]
    assert seen[f"cut in {place}"]["seconds"] < 10


@GROUPS
def test_a_connection_to_a_lost_peer_has_ended_before_the_next_group_opens_and_long_before_the_timeout(seen):
    assert seen["lost"]["error"] == "while the group was made: rank 1 has died"
    assert (seen["next"]["threads"], seen["next"]["sum"]) == ([], [2.0, 2.0, 2.0])
    assert seen["next"]["seconds"] < 30


@GROUPS
def test_a_group_that_the_script_makes_later_has_the_error_handling_that_the_user_has_chosen(seen):
    assert seen["environment"] == {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", "TORCH_NCCL_NONBLOCKING_TIMEOUT": "15"}


def check_weights(job):
    assert job.code == 0
    assert_same_bits(job.results[1]["learned"], job.results[0]["learned"])
    torch.testing.assert_close(job.results[0]["learned"], job.results[0]["expected"], rtol=0, atol=1e-5)


def test_a_model_on_a_gpu_gets_nccl_and_survives_a_death_while_that_connects(gpus):
    flags = ("--min-ranks", 2, "--rejoin-timeout", 300, "--no-standby")
    job = gpus.run("nccl_models.py", 2, *flags, PLACE="gpu", DIES_CONNECTING=1, **OLD_LIMIT)
    check_weights(job)
    assert job.told("rank_restarted", "rank") == [1]
    assert job.results[0]["groups"].count(2) >= 3


def test_a_model_on_the_cpu_trains_on_nccl(gpus):
    job = gpus.run("nccl_models.py", 2, "--min-ranks", 2, PLACE="cpu", BACKEND="nccl")
    check_weights(job)
    assert 2 in job.results[0]["groups"]


@pytest.mark.stand_in
def test_a_model_that_is_moved_to_a_gpu_later_keeps_gloo(gpus):
    job = gpus.run("nccl_models.py", 2, "--min-ranks", 2, PLACE="moved")
    check_weights(job)
    assert job.results[0]["groups"] == []


@pytest.mark.parametrize(("backend", "groups"), [({}, set()), ({"BACKEND": "nccl"}, {2})], ids=["default", "nccl"])
def test_a_model_on_two_gpus_trains(gpus, backend, groups):
    gpus.need(2)
    job = gpus.run("nccl_models.py", 2, "--min-ranks", 2, PLACE="two GPUs", **backend)
    check_weights(job)
    assert set(job.results[0]["groups"]) == groups


def test_ranks_that_share_a_gpu_are_told_the_way_out_at_once(gpus):
    job = gpus.run("nccl_models.py", 2, "--min-ranks", 2, "--restarts", 0, "--no-standby", PLACE="one GPU for all")
    assert job.code != 0
    assert 'Ranks that share a GPU, or train on the CPU, need backend="gloo"' in job.log
    assert "while the group was made" not in job.log


def test_offloaded_shards_train_on_nccl_which_connects_all_links_in_the_rendezvous(gpus):
    job = gpus.run_replicas("nccl_models.py", 2, 1, "--min-ranks", 2, PLACE="offloaded", BACKEND="nccl2")
    check_weights(job)
    assert 2 in job.results[0]["groups"]
    assert not job.results[0]["connects_at_runtime"]

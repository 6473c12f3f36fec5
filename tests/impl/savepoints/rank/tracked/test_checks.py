"""The warnings of datasets that differ between the ranks, and of NaN weights. Neither ends the job."""

import logging.handlers
import math

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, random_split

import coxless
from coxless.savepoints.rank import checks, session
from coxless.savepoints.rank.loops.feeds import Feed
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, parts, samples, untracked, update


def split(seed):
    return random_split(samples(), [18, 6], torch.Generator().manual_seed(seed))[0]


@pytest.mark.parametrize(
    ("seeds", "replicas", "warnings"),
    [([0, 0, 0, 0], 4, 0), ([0, 0, 0, 1], 4, 1), ([0, 1, 2, 3], 4, 1), ([0, 1, 2, 3], 1, 0), ([0, 0, 1, 1], 2, 0)],
    ids=["equal", "one differs", "all differ", "each has its own", "two stages of a pipeline"],
)
def test_one_rank_warns_if_all_divide_a_dataset_that_differs(seeds, replicas, warnings, monkeypatch):
    store, told = dist.HashStore(), []
    monkeypatch.setattr(dist, "is_initialized", lambda: True)
    monkeypatch.setattr(dist, "get_world_size", lambda: len(seeds))
    monkeypatch.setattr(dist.distributed_c10d, "_get_default_store", lambda: store)
    for rank, data in enumerate(map(split, seeds)):
        loader = DataLoader(data, sampler=DistributedSampler(data, replicas, rank % replicas))
        feed = Feed("loader", loader, rank % replicas, replicas, replicas, print)
        checks.compare_datasets([feed], lambda *words: told.append(words))
    assert len(told) == warnings


def split_by_each_rank():
    session.logger.addHandler(handler := logging.handlers.BufferingHandler(100))
    dist.init_process_group("gloo")
    data = split(dist.get_rank())
    model, optimizer, _ = parts()
    loader = DataLoader(data, 3, sampler=DistributedSampler(data))
    for _ in coxless.track(model, optimizer, loader).range(1):
        losses = [update(model, optimizer, batch) for batch in loader]
    dist.barrier()
    return len(losses), [each.getMessage() for each in handler.buffer]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("loopback")
def test_ranks_that_split_without_a_common_seed_are_warned_and_train_on(crew):
    (steps, told), (other_steps, other_told) = crew(2, split_by_each_rank).results
    assert (steps, other_steps) == (3, 3)
    assert sum("has other samples, or another order, on each rank" in each for each in told + other_told) == 1


def spoiled(track, _fault, value, trained):
    model, optimizer, loader = parts()
    model.mask = nn.Parameter(torch.zeros(3, dtype=torch.float16), requires_grad=trained)
    for _ in track(model, optimizer).range(2):
        loss = update(model, optimizer, next(iter(loader)))
    model.mask.data[1:] = value
    return loss


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "trained", "warns"),
    [(math.nan, True, True), (math.nan, False, False), (-math.inf, True, False), (6e4, True, False)],
)
def test_a_training_that_ends_with_nan_returns_with_a_warning(value, trained, warns, warned):
    assert disturbed(spoiled, value, trained, fault=calm, max_attempts=1) == spoiled(untracked, calm, value, trained)
    assert sum("NaN in the parameter 'mask'" in each for each in warned()) == warns

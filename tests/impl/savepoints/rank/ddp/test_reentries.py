"""DDP in an elastic function, over many re-entries."""

import os
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import coxless
from coxless._internal.introspection.heap import instances
from coxless_traces.testkit import fail_at, fail_every_collective
from tests.impl.savepoints.rank.ddp import resumed

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.long]


WIDTH = 257
"""Of the model's one large layer. No other tensor has its size."""


class Layer(nn.Linear):
    """By its class, the models can be counted."""


def held():
    objects = instances(torch.Tensor, Layer)
    tensors = [each for each in objects if type(each) in (torch.Tensor, nn.Parameter)]
    return {
        "threads": len(os.listdir("/proc/self/task")),
        "descriptors": len(os.listdir("/proc/self/fd")),
        "resident": int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE"),
        "models": sum(type(each) is Layer for each in objects),
        "copies": len({each.data_ptr() for each in tensors if each.numel() == WIDTH**2}),
    }


def held_in_each_entry(steps):
    measured = []

    @coxless.elastic
    def main():
        dist.init_process_group("gloo")
        model = DistributedDataParallel(Layer(WIDTH, WIDTH))
        measured.append(held())
        optimizer = torch.optim.AdamW(model.parameters())
        for _ in coxless.track(model, optimizer).range(steps):
            optimizer.zero_grad()
            model(torch.ones(1, WIDTH)).square().mean().backward()
            optimizer.step()

    main()
    return measured


def test_threads_descriptors_models_and_memory_stay_level_over_100_reentries(crew):
    failures = [fail_at(f"collective.vote#{2 * number + 2}", rank=1) for number in range(100)]
    for measured in crew(2, partial(held_in_each_entry, 102), *failures, timeout=timedelta(minutes=5)).results:
        assert len(measured) == 101
        assert {(each["models"], each["copies"]) for each in measured} == {(1, 1)}
        early, late = (
            {name: min(each[name] for each in part) for name in measured[0]}
            for part in (measured[10:35], measured[-25:])
        )
        # A closed group's threads may still be ending, so the least of many counts.
        assert late["threads"] <= early["threads"] and late["descriptors"] <= early["descriptors"]
        # One model with its moments and its bucket is over 1 MB, so a leak of that would show as 65 MB.
        assert late["resident"] - early["resident"] < 20e6


def test_a_failure_at_each_step_leaves_the_bits_of_plain_ddp_in_each_configuration(crew, torchrun):
    names = ["accumulation", "static graph", "views that stay", "evaluation", "wrapped after the restore"]
    usual = torchrun(3, partial(resumed.scripts, names, elastic=False)).results
    failures = fail_every_collective(positions=range(2, 100))
    ended = crew(3, partial(resumed.scripts_in_one_process, names), failures, timeout=timedelta(minutes=4))
    assert [name for name in names if [each[name] for each in ended.results] != [each[name] for each in usual]] == []
    assert ended.output == ("a new process",) * 3
    assert len(ended.failed) > 2 * len(names) * (resumed.STEPS - 1)

"""The Python calls that coxless adds to a step between two savepoints. Unlike its time, their number is exact."""

import sys
from collections import Counter

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from coxless._internal.garbage import no_garbage_collection
from tests.impl.savepoints.rank.tracked import restarts
from tests.impl.savepoints.rank.tracked.kit import disturbed, samples, untracked, update

FIRST, COUNTED = 10, 5


class Calls:
    not_carried = ("made",)

    def __init__(self):
        self.made = Counter()

    def note(self, frame, event, _):
        if event == "call" and frame.f_globals.get("__name__") != restarts.__name__:
            self.made[f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"] += 1


@no_garbage_collection()  # finalizers would count
def calls_in_steps(track, loop):
    model = DistributedDataParallel(nn.Sequential(*(nn.Linear(4, 4) for _ in range(8)), nn.Linear(4, 1)))
    optimizer, loader, calls = torch.optim.AdamW(model.parameters()), DataLoader(samples(80), 4, True), Calls()
    scheduler, fixed = torch.optim.lr_scheduler.StepLR(optimizer, 3), samples()[:4]
    state = track(model, optimizer, scheduler, loader)
    state.local("calls")
    try:
        for _ in state.range(1):
            for number, item in state.enumerate(loader if loop == "loader" else state.range(20)):
                sys.setprofile(calls.note if FIRST <= number < FIRST + COUNTED else None)
                update(model, optimizer, item if loop == "loader" else fixed)
                scheduler.step()
    finally:
        sys.setprofile(None)
    return calls.made


def added_calls(track, _, loop):
    torch.distributed.init_process_group("gloo")
    plain = calls_in_steps(untracked, loop)
    return dict(calls_in_steps(track, loop) - plain)


@pytest.mark.slow
@pytest.mark.parametrize("state", ["inferred", "explicit"])
@pytest.mark.parametrize(("loop", "most"), [("range", 29), ("loader", 40)])
def test_a_step_between_savepoints_adds_few_calls_and_none_for_each_layer(loop, most, state, warned, monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", state)
    added = disturbed(added_calls, loop, savepoint_every=1000)
    assert added["coxless.savepoints.rank.client.client.Client.reached"] == COUNTED
    assert sum(added.values()) <= most * COUNTED, f"{sum(added.values())} calls: {added}"

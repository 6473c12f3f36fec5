"""The variables of a script that trains under `coxless.track`, which names none of them."""

import collections
import copy
import logging

import pytest
import torch
from torch import nn

from tests.impl.training.elastic.tracked.kit import calm, disturbed, loss_of, outcome, parts, untracked, update

steps = 0


def train(model, optimizer, loader, history, fault):
    global steps
    running = torch.zeros(())
    for number, batch in enumerate(loader):
        running += update(model, optimizer, batch)
        steps += 1
        history["batches"] += [{"step": steps}] * 4
        fault(steps, number)
    return running.item()


def script(track, fault):
    global steps
    steps = 0
    model, optimizer, loader = parts()
    wide = nn.Linear(30, 30)
    state = track(model, wide, optimizer, loader)
    best, history = float("inf"), collections.defaultdict(list)
    for epoch in state.range(4):
        with torch.no_grad():  # A replay evaluates later weights here.
            before = loss_of(model.eval(), loader.dataset.tensors).item()
        history["before"].append(before)
        history["train"].append(train(model.train(), optimizer, loader, history, fault))
        if epoch < 2 and before < best:
            best, best_state = before, copy.deepcopy([model.state_dict(), wide.state_dict()])
        fault(epoch)
    fault()
    model.load_state_dict(best_state[0])
    return outcome(model, best=best, history=history, steps=steps, wide=best_state[1]["weight"].tolist())


@pytest.mark.slow
def test_a_fault_in_each_step_and_after_each_epoch_changes_no_result(caplog):
    expected = script(untracked, calm)
    with caplog.at_level(logging.WARNING):
        assert disturbed(script) == expected
    assert "a fault at" in caplog.text and "cannot carry" not in caplog.text

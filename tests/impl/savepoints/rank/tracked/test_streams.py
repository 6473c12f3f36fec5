"""Work that a device has not done yet. tests/gpu has the same with CUDA's streams."""

import copy

import pytest
import torch

from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, outcome, parts, untracked, update


@pytest.mark.slow
def test_a_pending_write_of_the_set_up_does_not_overwrite_the_restored_weights(monkeypatch):
    def write_at_the_next_wait(model):
        pending = [copy.deepcopy(model.state_dict())]
        monkeypatch.setattr(torch.cpu, "synchronize", lambda *_: pending and model.load_state_dict(pending.pop()))

    def script(track, fault):
        model, optimizer, loader = parts()
        write_at_the_next_wait(model)
        for epoch in track(model, optimizer, loader).range(2):
            for number, batch in enumerate(loader):
                torch.cpu.synchronize()
                update(model, optimizer, batch)
                if (epoch, number) == (1, 2):
                    fault()
        return outcome(model)

    assert disturbed(script, savepoint_every=4) == script(untracked, calm)

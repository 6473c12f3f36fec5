"""A loader moves its dataset into shared memory for workers that are not forked. That is no change to save."""

import pytest
import torch

from coxless.savepoints.inferred_state.variables.watched import LARGE_BYTES, Watched

CHANGES = {
    "a write": lambda data: data.add_(1),
    "other data": lambda data: setattr(data, "data", data + 1),
    "a view": lambda data: setattr(data, "data", data[1:]),
}


@pytest.mark.parametrize("size", [4, LARGE_BYTES])
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_move_into_shared_memory_is_no_change_and_hides_none(size, change):
    watched = Watched("data", data := torch.zeros(size), outlives=False)
    data.share_memory_()
    assert not watched.has_changed()
    change(data)
    assert watched.has_changed()

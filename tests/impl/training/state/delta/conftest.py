import threading
from collections import Counter

import pytest

from coxless._internal.trees import pieces
from coxless.training import EpochGroup
from coxless.training.state.delta import base, schedule


@pytest.fixture
def as_if_large(monkeypatch):
    """A few hundred bytes take the way of a large state."""
    monkeypatch.setattr(pieces, "PIECE_BYTES", 64)
    monkeypatch.setattr(base, "STAGED_BYTES", 0)
    monkeypatch.setattr(schedule, "WINDOW_BYTES", 1024)


@pytest.fixture
def traffic(monkeypatch):
    """The bytes that went from one participant to another, by their indices."""
    counted, lock, start = Counter(), threading.Lock(), EpochGroup.start_all_to_all

    def count(group, output, input, incoming, outgoing):
        with lock:
            counted.update({(group.index, to): size for to, size in enumerate(outgoing) if size})
        start(group, output, input, incoming, outgoing)

    monkeypatch.setattr(EpochGroup, "start_all_to_all", count)
    return counted

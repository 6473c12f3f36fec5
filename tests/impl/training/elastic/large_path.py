"""Lets tiny tensors take the path of large ones."""

import sys

import pytest

CONSTANTS = {
    "coxless.training.elastic.tracked.parts.weights.SMALL": 0,
    "coxless.training.elastic.guard.broadcasts.LARGE": 32,
    "coxless.training.elastic.driver.committed.LARGE": 0,
    "coxless.training.state.delta.base.STAGED_BYTES": 0,
    "coxless.training.state.delta.rooms.LARGE": 32,
    "coxless.training.state.delta.rooms.BLOCK_BYTES": 128,
    "coxless.training.state.delta.probes.TURN_BYTES": 64,
}


def shrink(monkeypatch):
    for name, value in CONSTANTS.items():
        monkeypatch.setattr(name, value)
    if "lightning" in sys.modules:
        monkeypatch.setattr("coxless.integrations.lightning.state.weights.SMALL", 0)


def as_large(function, *arguments, **named):
    """Calls the function so, in a rank."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        shrink(monkeypatch)
        return function(*arguments, **named)

"""Slots and folders."""

import os
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

from coxless.savepoints.checkpoints import Saved
from tests.impl.savepoints.checkpoints.common import BOTH, nothing, opened
from tests.impl.savepoints.handmade_slots import fill


@pytest.fixture(autouse=True)
def no_flushes(monkeypatch):
    """They take seconds on a busy disk. One test checks their order, and the long one makes real ones."""
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.fixture
def slot():
    """`fill`, into a new file."""
    with ExitStack() as files:

        def make(*arguments, **options):
            return fill(files.enter_context(tempfile.TemporaryFile()).fileno(), *arguments, **options)

        yield make


@pytest.fixture
def folder(tmp_path):
    return opened(tmp_path / "checkpoints")


@pytest.fixture
def save(slot):
    """Write a checkpoint of 2 ranks, in which rank 1 has a weight with this value: the tick by default."""

    def write(folder, step, parts=(BOTH,), *, tick=None, value=None, progress=nothing, released=nothing):
        tick = step if tick is None else tick
        value = torch.tensor([tick if value is None else value], dtype=torch.float32)
        slots = [slot(tick + 1, 0, {"a": torch.ones(3)}), slot(tick + 1, 1, {"b": value})]
        parts = {ranks: [slots[rank] for rank in ranks] for ranks in parts}
        location = folder.write_parts(Saved(tick + 1, tick, step, 2), parts, progress=progress, released=released)
        return Path(location) if location and isinstance(folder.path, Path) else location

    return write

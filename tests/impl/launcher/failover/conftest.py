"""The failover's parts by themselves. tests/traces/simulation runs them within whole launchers."""

import os

import pytest

from coxless.storage.ownership import Owner, write_owner
from tests.impl.launcher.failover.site import Site


@pytest.fixture
def site(clock, monkeypatch, caplog):
    yield Site(clock, monkeypatch)
    assert not [each.exc_text for each in caplog.get_records("call") if each.exc_info]  # its threads only log errors


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A checkpoint folder of the job "owner"."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    write_owner(tmp_path, Owner("owner"))
    return tmp_path

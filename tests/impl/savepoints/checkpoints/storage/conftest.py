import pytest

from coxless.stores import disks


@pytest.fixture(autouse=True)
def no_wait_for_caches(monkeypatch):
    monkeypatch.setattr(disks, "CACHED", 0)

import pytest

from coxless.storage import disks


@pytest.fixture(autouse=True)
def no_wait_for_caches(monkeypatch):
    monkeypatch.setattr(disks, "CACHED", 0)

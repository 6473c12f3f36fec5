import pytest

from tests.impl.savepoints.rank.tracked.conftest import warned  # noqa: F401


@pytest.fixture(autouse=True)
def explicit(monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", "explicit")

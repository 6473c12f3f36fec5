import pytest

from tests.impl.tracking.tracked.conftest import warned  # noqa: F401


@pytest.fixture(autouse=True)
def explicit(monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", "explicit")

import pytest

from coxless import events
from tests.impl.tracking.conftest import _frozen_heap  # noqa: F401
from tests.impl.tracking.tracked.conftest import warned  # noqa: F401


@pytest.fixture
def verdicts():
    """Gives the result of each resume of the scripts in this process, or what has differed."""
    told = []

    def listen(name, details):
        if name in ("resume_checked", "resume_differs"):
            told.append(details.get("result") or details["reason"])

    events.listeners.append(listen)
    yield told
    events.listeners.remove(listen)

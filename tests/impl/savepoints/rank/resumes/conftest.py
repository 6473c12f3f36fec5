from contextlib import suppress
from functools import partial

import pytest

from coxless import events
from tests.impl.savepoints.rank.tracked.conftest import warned  # noqa: F401
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed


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


@pytest.fixture
def launch(tmp_path):
    """Runs a script with the checkpoint of the last launch. A MemoryError ends it."""

    def run(script, **arguments):
        with suppress(MemoryError):
            return disturbed(partial(script, **arguments), fault=calm, checkpoint=tmp_path, max_attempts=1)

    return run

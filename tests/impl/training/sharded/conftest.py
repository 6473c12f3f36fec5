import threading

import pytest

from coxless.training.sharded import siblings
from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401
from tests.impl.training.sharded.jobs import Job


@pytest.fixture
def job(machines, quick_processes):  # noqa: F811
    return Job(machines)


@pytest.fixture(autouse=True)
def ends(monkeypatch):
    """The reasons for which ranks in this process have wanted to end it."""
    reasons = []

    def end(reason):
        reasons.append(reason)
        if threading.current_thread().name != "coxless-siblings":
            raise SystemExit(1)

    monkeypatch.setattr(siblings, "_exit_process", end)
    return reasons

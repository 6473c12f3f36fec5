import pytest

from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401
from tests.impl.training.sharded.jobs import Job


@pytest.fixture
def job(machines, quick_processes):  # noqa: F811
    return Job(machines)

"""Each driver by itself, on the virtual clock."""

import os
from contextlib import closing
from unittest.mock import Mock

import pytest

from coxless.launcher import peers
from coxless.runtime.config import Settings
from coxless.savepoints.launcher.drivers import answers, archiver, history, keeper, leaseholder
from coxless.savepoints.launcher.drivers import driver as driver_module
from coxless.savepoints.launcher.drivers.cluster import alone, mandate, membership, messenger, node
from coxless.savepoints.launcher.drivers.health import board, comparison, monitor
from coxless.savepoints.launcher.drivers.job import Job
from coxless.storage import ownership, renewal
from tests.impl.savepoints.launcher.states import training


@pytest.fixture
def counts(monkeypatch):
    """Stands in for the metrics."""
    made = Mock()
    for module in (alone, board, driver_module, history, membership, monitor):
        monkeypatch.setattr(module, "COUNTS", made)
    return made


@pytest.fixture
def job(clock, counts, tmp_path, monkeypatch):
    """The last of four machines, with the ranks 6 and 7."""
    clock.drive(answers, archiver, driver_module, history, keeper, leaseholder, ownership, peers, renewal)
    clock.drive(alone, mandate, membership, messenger, node, comparison, monitor)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    settings = Settings({"COXLESS_CHECKPOINT": str(tmp_path / "checkpoints")})
    return Job(range(6, 8), 8, "127.0.0.1:1", "run", "train.py", settings, tmp_path / "rescue", Mock())


@pytest.fixture
def driver(job):
    """Its ranks train."""
    with closing(driver_module.Driver(job)) as made:
        made.state = training()._replace(copies=())
        yield made


@pytest.fixture
def events(driver):
    """What the driver is given to dispatch. Its state machine does not run."""
    driver.dispatch = (seen := []).append
    return seen

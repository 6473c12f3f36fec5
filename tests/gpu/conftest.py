"""The GPUs of the tests. COXLESS_STAND_IN names a Python with a CUDA build of torch; without it they are real."""

import os
import signal
import sys
from pathlib import Path

import pytest
import torch

from tests.gpu import stand_in
from tests.gpu.jobs import ROOT, Gpus
from tests.impl.savepoints.stacks.conftest import deepspeed_path, installed  # noqa: F401


def pytest_itemcollected(item):
    for mark in (pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(0)):  # each job has its own deadline
        item.add_marker(mark)


@pytest.fixture(scope="package", autouse=True)
def interrupted_by_sigterm():
    """A job has a session of its own, and would keep the devices."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    yield
    signal.signal(signal.SIGTERM, before)


@pytest.fixture(scope="session")
def machine(tmp_path_factory):
    """For jobs that several tests share."""
    folder = tmp_path_factory.mktemp("gpus")
    if python := os.environ.get("COXLESS_STAND_IN"):
        return Gpus(str(Path(python).absolute()), stand_in.DEVICES, stand_in.build(python, ROOT / "out/gpu"), folder)
    if not torch.cuda.device_count():
        pytest.skip("there is no GPU here: `make test-long AREA=platforms/gpu` runs these tests on a stand-in")
    return Gpus(sys.executable, torch.cuda.device_count(), None, folder)


@pytest.fixture
def gpus(machine, tmp_path):
    return machine.at(tmp_path)

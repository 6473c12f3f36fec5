"""The GPUs of the tests. COXLESS_STAND_IN names a Python with a CUDA build of torch; without it they are real.

COXLESS_GPU_LOGS names the folder for the jobs' logs, and COXLESS_GPU_END the time at which all jobs have to be over.
With DEVICE=cpu the scripts that allow it run on the CPU, which finds mistakes in a test before a GPU is at hand.
"""

import os
import re
import signal
import sys
from pathlib import Path

import pytest
import torch

from tests.gpu import stand_in
from tests.gpu.jobs import ROOT, STAND_IN_PATIENCE, Gpus
from tests.impl.savepoints.stacks.conftest import deepspeed_path, installed  # noqa: F401

HERE = Path(__file__).parent


def pytest_configure(config):
    config.addinivalue_line("markers", "stand_in: only the stand-in for CUDA can serve it")
    config.addinivalue_line("markers", "real_gpu: the stand-in for CUDA cannot serve it")


def pytest_itemcollected(item):
    for mark in (pytest.mark.long, pytest.mark.processes, pytest.mark.timeout(0)):  # each job has its own deadline
        item.add_marker(mark)
    if item.path.name == "test_stand_in.py":
        item.add_marker(pytest.mark.stand_in)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Deselect what the devices cannot serve. Where jobs run side by side, start the longest first."""
    other = "real_gpu" if os.environ.get("COXLESS_STAND_IN") else "stand_in"
    left_out = {each for each in items if each.path.is_relative_to(HERE) and each.get_closest_marker(other)}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [each for each in items if each not in left_out]
    if getattr(config.option, "loadgroup", False):
        items.sort(key=_seconds, reverse=True)


def _seconds(item):
    mark = item.get_closest_marker("xdist_group")
    return mark.kwargs.get("seconds", 30) if mark else 30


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
    logs = Path(os.environ.get("COXLESS_GPU_LOGS") or folder / "logs")
    if python := os.environ.get("COXLESS_STAND_IN"):
        libraries = stand_in.build(python, ROOT / "out/gpu")
        return Gpus(str(Path(python).absolute()), stand_in.DEVICES, libraries, folder, logs, STAND_IN_PATIENCE)
    count = 1 if os.environ.get("DEVICE") == "cpu" else torch.cuda.device_count()
    if not count:
        pytest.skip("there is no GPU here: `make test-long AREA=platforms/gpu` runs these tests on a stand-in")
    return Gpus(sys.executable, count, None, folder, logs, end=float(os.environ.get("COXLESS_GPU_END", "inf")))


@pytest.fixture
def gpus(machine, request):
    """In a folder that is named after the test, as its log then is."""
    return machine.at(machine.folder / re.sub(r"\W+", "-", request.node.name.partition("@")[0]).strip("-"))

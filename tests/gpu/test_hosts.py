"""The CPUs of the ranks, and hosts that run ahead of their GPUs."""

import os

import pytest

from tests.gpu.jobs import shares_job

pytestmark = shares_job("hosts", 50)
SYSFS = """
import builtins, io
def read(path, *arguments, usual=open, **named):
    return io.StringIO(FILES[path]) if path in FILES else usual(path, *arguments, **named)
builtins.open = read
"""
CPUS = max(os.sched_getaffinity(0)), min(os.sched_getaffinity(0))


@pytest.fixture(scope="module")
def outcome(machine):
    """The stand-in's GPUs are not in sysfs, so each gets a NUMA node with one CPU here."""
    gpus, files = machine.at(machine.folder / "hosts"), {}
    for index, cpu in enumerate(CPUS if gpus.libraries else ()):
        files[f"/sys/bus/pci/devices/0000:0{index}:00.0/numa_node"] = str(index)
        files[f"/sys/devices/system/node/node{index}/cpulist"] = str(cpu)
    if files:
        (gpus.folder / "sitecustomize.py").write_text(f"FILES = {files}{SYSFS}")
    binding = ("--numa-binding", "node") if gpus.count >= 2 else ()  # it refuses ranks that share a GPU
    return gpus.run("pace.py", 2, "--savepoints", "--no-standby", *binding, PYTHONPATH=gpus.folder)


def test_a_rank_that_waits_for_its_own_gpu_is_no_straggler(outcome):
    assert (outcome.code, outcome.told("straggler", "suspect")) == (0, [])


@pytest.mark.stand_in
def test_numa_binding_gives_each_rank_the_cpus_near_its_gpu(outcome):
    assert outcome.results == {rank: {"cpus": [cpu]} for rank, cpu in enumerate(CPUS)}

"""`--numa-binding` gives each rank the CPUs that torch chooses, also after a warm restart."""

import io
import os
from types import SimpleNamespace

import pytest
import torch
from click.testing import CliRunner
from torch.numa import binding

from coxless.cli import main
from coxless.launcher.affinity import numa_variables


@pytest.fixture
def cpus(monkeypatch):
    """Those near GPU 0 and GPU 1. Of four GPUs, the third is near a forbidden CPU, and sysfs lacks the last."""
    near = max(os.sched_getaffinity(0)), min(os.sched_getaffinity(0))
    files = {}
    for index, cpu in enumerate([*near, 99999]):
        files[f"/sys/bus/pci/devices/0000:0{index}:00.0/numa_node"] = index
        files[f"/sys/devices/system/node/node{index}/cpulist"] = cpu

    def properties(index):
        return SimpleNamespace(pci_domain_id=0, pci_bus_id=index, pci_device_id=0)

    monkeypatch.setattr(binding, "open", lambda path: io.StringIO(str(files[path])), raising=False)
    monkeypatch.setattr(torch.cuda, "get_device_properties", properties)
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 4)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    return [[each] for each in near]


@pytest.mark.processes
def test_cold_and_warm_ranks_run_near_their_gpus_and_the_launcher_stays_free(project, cpus):
    allowed = os.sched_getaffinity(0)
    project.library("heavy", "threads = len(os.sched_getaffinity(0))")
    project.script("import heavy\ntell(cpus=list(os.sched_getaffinity(0)), threads=heavy.threads)")
    cold = project.start(**numa_variables("node", 2))
    project.ready()
    warm = project.restart(1)
    assert [each["cpus"] for each in cold] == cpus
    assert (warm["ahead"], warm["cpus"], warm["threads"]) == (["heavy"], cpus[1], 1)
    assert os.sched_getaffinity(0) == allowed


@pytest.mark.usefixtures("cpus")
@pytest.mark.parametrize(
    ("mode", "ranks", "why"),
    [
        ("nodes", 1, "only the modes node, socket"),
        ("node", 3, "may use none of the CPUs near GPU 2"),
        ("exclusive", 1, "torch finds no CPUs for GPU 0"),
    ],
)
def test_a_binding_that_cannot_be_applied_is_refused_with_the_reason(mode, ranks, why):
    with pytest.raises(ValueError, match=f"--numa-binding '{mode}' .*{why}"):
        numa_variables(mode, ranks)


def test_without_a_gpu_the_flag_starts_no_rank(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 0)
    done = CliRunner().invoke(main, ["run", "--store=file:///unused", "--numa_binding=node", "--no-python", "true"])
    assert done.exit_code == 2 and "local rank 0 needs a GPU of its own, and torch finds 0" in done.output

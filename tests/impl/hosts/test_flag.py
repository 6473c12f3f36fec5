"""`coxless run --sharded` makes each machine a host, unless the script's source shows savepoints."""

import os
import sys
from unittest.mock import Mock

import pytest
import torch.distributed as dist
from click.testing import CliRunner

from coxless.cli.run_command import run
from coxless.hosts.crew import CrewOfHosts
from coxless.launcher.dead_marks import DeadMarker
from coxless.launcher.rank_process import whole_environment
from coxless.launcher.replica import Replica, ReplicaSupervisor
from tests.impl.savepoints.launcher.machines.conftest import machines  # noqa: F401

ON_HOSTS = """
import os, signal, torch
import coxless.hosts
from coxless.training import DataParallel

weight = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(weight.weight)
with coxless.hosts.join_from_env() as crew:
    for step in DataParallel(crew, weight, torch.optim.SGD(weight.parameters(), lr=1)).steps(12):
        if (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"], step.position) == ("3", "0", 5):
            os.kill(os.getpid(), signal.SIGKILL)
        weight(step.shard(-torch.arange(4.0, dtype=torch.float64) - step.position)[:, None]).mean().backward()
print("result", weight.weight.item())
"""
HANGING = """
import datetime, os, time, torch
from torch.distributed.fsdp import fully_shard
import coxless.hosts
from coxless.training import DataParallel

def hang(): time.sleep(600)

weight = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(weight.weight)
with coxless.hosts.join_from_env() as crew:
    fully_shard(weight, mesh=crew.device_mesh("cpu"))
    optimizer = torch.optim.SGD(weight.parameters(), lr=1)
    for step in DataParallel(crew, weight, optimizer, timeout=datetime.timedelta(seconds=5)).steps(12):
        if (os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"], step.position) == ("1", "0", 5):
            hang()
        weight(step.shard(-torch.arange(4.0, dtype=torch.float64) - step.position)[:, None]).mean().backward()
    print("result", weight.weight.full_tensor().item())
"""


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_a_loop_on_a_crew_of_hosts_survives_a_kill(machines, tmp_path):  # noqa: F811
    (script := tmp_path / "train.py").write_text(ON_HOSTS)
    start = machines.job(script, "--sharded --nnodes 2 --nproc-per-node 2 --min-ranks 4")
    launchers = start(0), start(1)
    assert machines.finish(*launchers) == dict.fromkeys(range(4), f"result {sum(1.5 + each for each in range(12))}")
    assert "rank 3 restarted" in launchers[1].output
    assert not any("the store started" in each.output for each in launchers), "the job has a given one"
    assert launchers[0].output.count("replica 1 is back") == 1 and "rank 1 is back" not in launchers[1].output


@pytest.mark.processes
@pytest.mark.long
def test_a_host_that_hangs_under_a_shell_script_is_restarted_and_shows_its_stack(machines, tmp_path):  # noqa: F811
    (tmp_path / "train.py").write_text(HANGING)
    (script := tmp_path / "train.sh").write_text(f"#!/bin/sh\n{sys.executable} {tmp_path}/train.py | cat\n")
    script.chmod(0o755)
    start = machines.job(script, "--sharded --nnodes 2 --no-python")
    launchers = start(0), start(1)
    assert machines.finish(*launchers) == dict.fromkeys(range(2), f"result {sum(1.5 + each for each in range(12))}")
    assert "rank 1 restarted" in launchers[1].output and "line 7 in hang" in launchers[1].output


@pytest.mark.processes
@pytest.mark.long
@pytest.mark.parametrize(("cause", "is_abandoned"), [("REFUSED", True), ("REPLACED", False)])
def test_a_host_that_was_replaced_does_not_say_that_its_successor_has_ended_for_good(monkeypatch, cause, is_abandoned):
    script = f"from coxless.runtime.launchers import *; tell_ending(Ending({cause}, 'an error')); exit(1)"
    supervisor = ReplicaSupervisor([sys.executable, "-c", script], Replica(1, 2, None, "job"), ranks=1)
    monkeypatch.setattr(DeadMarker, "abandon", lambda _, number: abandoned.append(number))
    abandoned = []
    assert supervisor.run() == 1 and (1 in abandoned) == is_abandoned


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        ("--ranks 2 --first-rank 1 --store 127.0.0.1:1", "each machine has the same number of ranks"),
        ("--ranks 2 --world-size 4", "need one store"),
        ("--ranks 2 --world-size 4 --store 127.0.0.1:1", "give each machine the same --run-id"),
    ],
)
def test_a_line_that_makes_no_hosts_is_refused(monkeypatch, tmp_path, flags, complaint):
    monkeypatch.delenv("COXLESS_RUN_ID", raising=False)
    (script := tmp_path / "train.py").write_text(ON_HOSTS)
    result = CliRunner().invoke(run, ["--sharded", *flags.split(), str(script)])
    assert result.exit_code == 2 and complaint in result.output


def test_the_ranks_of_a_replica_start_with_the_variables_that_nccl_reads_once_and_the_users_win(monkeypatch):
    monkeypatch.delenv("NCCL_RUNTIME_CONNECT", raising=False)
    monkeypatch.setenv("NCCL_NVLS_ENABLE", "1")
    supervisor = ReplicaSupervisor(["true"], Replica(0, 1, "127.0.0.1:1", "job"), ranks=1)
    variables = supervisor._place_of(0, "127.0.0.1:2")
    assert (variables["NCCL_RUNTIME_CONNECT"], variables["NCCL_NVLS_ENABLE"]) == ("0", "1")


def test_a_mesh_of_gpus_sets_the_variables_that_nccl_reads_once_before_it_makes_a_group(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(dist, "init_process_group", lambda *_, **__: seen.update(os.environ))
    monkeypatch.setattr("torch.distributed.device_mesh.init_device_mesh", Mock())
    monkeypatch.setattr("coxless.hosts.crew.fresh_clone", lambda _: dist.HashStore())
    seen = {}
    CrewOfHosts.device_mesh(Mock(_size=1, _assemble=str), "cuda")
    assert (seen["NCCL_RUNTIME_CONNECT"], seen["NCCL_NVLS_ENABLE"]) == ("0", "0")


@pytest.mark.parametrize(("store", "interface"), [("127.0.0.1:1", "lo"), ("192.0.2.1:1", None)])
def test_gloo_gets_the_loopback_interface_by_the_store_of_the_job_and_not_of_the_machine(monkeypatch, store, interface):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    variables = {"COXLESS_STORE": "127.0.0.1:2", "COXLESS_JOB_STORE": store}  # nothing connects to them
    assert whole_environment(variables).get("GLOO_SOCKET_IFNAME") == interface

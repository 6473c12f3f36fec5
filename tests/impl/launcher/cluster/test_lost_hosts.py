"""A job with savepoints loses hosts, and ends with the bits of the unmodified script under torchrun."""

import json
import re
import signal
from pathlib import Path

import pytest

from tests.impl.launcher.cluster.hosts import Cluster, Host, Process
from tests.impl.launcher.cluster.slurm import start_slurm

pytestmark = [pytest.mark.processes, pytest.mark.long]

UNMODIFIED = """
import hashlib, os, socket, sys, time
from pathlib import Path
import torch
import torch.distributed as dist
from torch import nn

def begin(step):
    with open(socket.gethostname() + ".steps", "a") as file:
        print(step, file=file)
    while os.path.exists(f"hold-{step}"):
        time.sleep(0.05)

dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 48), nn.GELU(), nn.Dropout(0.1), nn.Linear(48, 16))
if sys.argv[1] == "fsdp2":
    from torch.distributed.fsdp import fully_shard
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 40)
torch.manual_seed(1 + dist.get_rank())
for step in range(40):
    begin(step)
    inputs = torch.randn(8, 16)
    optimizer.zero_grad()
    nn.functional.mse_loss(model(inputs), inputs.sin()).backward()
    optimizer.step()
    scheduler.step()
weights = [getattr(each, "to_local", each.detach)().tolist() for each in model.parameters()]
Path(f"{Path(__file__).stem}.result{dist.get_rank()}").write_text(hashlib.sha256(repr(weights).encode()).hexdigest())
dist.barrier()
dist.destroy_process_group()
"""
PROTECTED = "import coxless" + UNMODIFIED.replace("in range", "in coxless.track(model, optimizer, scheduler).range")
RUN = "coxless run --savepoint-every 5 --rejoin-timeout 300 --events events.jsonl"


class Job:
    """One rank on each machine. The ranks stand still in the steps 12 and 22, until the test lets them go."""

    def __init__(self, cluster: Cluster, layout: str, machines: int) -> None:
        self.cluster, self.folder, self.machines = cluster, cluster.folder, machines
        (self.folder / "unmodified.py").write_text(UNMODIFIED)
        (self.folder / "train.py").write_text(PROTECTED)
        # Not its exit code: stock Gloo now and then aborts at the exit.
        _, said = cluster.store.attempt(f"torchrun --standalone --nproc-per-node {machines} unmodified.py {layout}")
        assert len(self.results("unmodified")) == machines, said
        for step in (12, 22):
            (self.folder / f"hold-{step}").touch()

    def results(self, script: str) -> list[str]:
        return [path.read_text() for path in sorted(self.folder.glob(f"{script}.result*"))]

    def steps(self, host: Host) -> list[int]:
        return list(map(int, self._lines(f"{host.name}.steps")))

    def _lines(self, name: str) -> list[str]:
        return path.read_text().split("\n")[:-1] if (path := self.folder / name).exists() else []

    def stands_at(self, step: int, *hosts: Host) -> None:
        """Wait until these hosts are in this step, and the savepoint before it is committed."""

        def committed() -> list[int]:
            events = map(json.loads, self._lines("events.jsonl"))
            return [event["position"] for event in events if event["event"] == "savepoint_committed"]

        self.cluster.until(lambda: all(self.steps(host)[-1:] == [step] for host in hosts), f"step {step}")
        self.cluster.until(lambda: committed().count(step - 2) >= self.machines, f"a savepoint of step {step - 2}")

    def release(self, *steps: int) -> None:
        for step in steps:
            (self.folder / f"hold-{step}").unlink()

    def ends_as_without_faults(self, *launchers: Process) -> None:
        self.cluster.until(lambda: None not in [each.code for each in launchers], "the job ends", 240)
        assert {each.code for each in launchers} == {0}, self.cluster.logs()
        assert self.results("train") == self.results("unmodified")


def test_spares_replace_a_host_that_vanishes_with_its_etcd_member_and_one_that_is_cut_off(tmp_path: Path) -> None:
    with Cluster(tmp_path, hosts=6) as cluster:
        h0, h1, h2, h3, h4, h5 = cluster.hosts
        job, store = Job(cluster, "fsdp2", 3), cluster.etcd_on(h0, h5, cluster.store)
        line = f"{RUN} --nnodes 3 --store {store} {{}} train.py fsdp2".format
        launchers = {host: host.start(line(f"--node-rank {node}")) for node, host in enumerate((h0, h1, h2, h3))}
        job.stands_at(12, h0, h1, h2)
        cluster.lose(h0)
        job.release(12)
        cluster.until(lambda: "takes over node 0" in launchers[h3].output, "the spare takes over")
        launchers[h4] = h4.start(line(""))
        job.stands_at(22, h3, h1, h2)
        cluster.until(lambda: "is a spare" in launchers[h4].output, "a launcher without a node rank waits")

        cluster.cut(h1, h2, h3, h4, how="reject")
        job.release(22)
        job.ends_as_without_faults(launchers[h2], launchers[h3], launchers[h4])
        assert launchers[h1].wait() == 1
        assert re.search(r"h1\b.*left out", launchers[h2].output), cluster.logs()
        assert (job.steps(h3)[0], job.steps(h4)[0]) == (10, 20)


def test_the_host_with_the_tcp_store_is_lost_and_replaced(cluster: Cluster) -> None:
    h0, h1, h2 = cluster.hosts
    job = Job(cluster, "ddp", 2)
    line = f"{RUN} --nnodes 2 --master-addr h0 --node-rank {{}} train.py ddp".format
    _, survivor, spare = (host.start(line(node)) for node, host in enumerate(cluster.hosts))
    job.stands_at(12, h0, h1)
    cluster.until(lambda: "is a spare" in spare.output, "the spare waits")
    status = json.loads(cluster.store.run("coxless status h0:29500 --json"))
    assert (status["world_size"], len(status["savepoints"]["machines"]), status["spares"]) == (2, 2, ["h2"])
    cluster.lose(h0)
    job.release(12)
    survivor.signal(signal.SIGSTOP)  # so the successor is the first in its empty store
    successor = cluster.replace(h0).start(line(0))
    cluster.until(lambda: "1 of 2 ranks have a machine" in successor.output, "the successor waits")
    survivor.signal(signal.SIGCONT)
    job.stands_at(22, h0, h1)

    # The spare has found the new store, and the new host has become a mirror.
    cluster.lose(h1)
    job.release(22)
    job.ends_as_without_faults(successor, spare)
    assert job.steps(h0) == [*range(13), *range(10, 23), *range(20, 40)]
    assert job.steps(h2) == [*range(20, 40)]


def test_under_slurm_a_node_beyond_nnodes_replaces_a_lost_one(cluster: Cluster) -> None:
    start_slurm(cluster)
    h0, h1, h2 = cluster.hosts
    job, store = Job(cluster, "ddp", 2), cluster.etcd()
    srun = cluster.store.start(
        "srun --nodes 3 --no-kill --ntasks-per-node 1 --kill-on-bad-exit=0 "
        f"sh -c '{RUN} --nnodes 2 --store {store} train.py ddp; echo $(hostname) exits with $?'"
    )
    job.stands_at(12, h0, h1)
    cluster.lose(h1)
    cluster.store.run("scontrol update NodeName=h1 State=DOWN Reason=lost")
    job.release(12, 22)
    cluster.until(lambda: srun.output.count(" exits with 0") == 2, "two launchers end well")
    assert job.results("train") == job.results("unmodified")
    assert job.steps(h2) == [*range(10, 40)]

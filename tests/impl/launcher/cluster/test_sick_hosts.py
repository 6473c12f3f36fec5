"""Hosts that reach the store, and not each other. The healthy ones must never end, and the model must be right."""

import json
import re

import pytest

from tests.impl.launcher.cluster.hosts import Cluster

pytestmark = [pytest.mark.processes, pytest.mark.long]

SCRIPT = """
import os, time
import torch
import coxless
from coxless.training import DataParallel

model = torch.nn.Linear(1000, 1, bias=False)
torch.nn.init.zeros_(model.weight)
with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=1.0))
    for step in trainer.steps(10**6):
        time.sleep(0.05)
        model(torch.ones(1000)).sum().backward()
        print("size", step.size)
        with step:
            step.average()
            if trainer.sum(int(os.path.exists("stop"))):
                break
    print("lost", abs(trainer.position + model.weight.mean().item()) > 0.01)
"""


class Job:
    """One rank on each host, with every timeout but that of the heartbeats at its default."""

    def __init__(self, cluster, heartbeat_timeout=6):
        self.cluster, self.store, self.launchers = cluster, cluster.serve(), {}
        self.flags = f"--heartbeat-interval 0.5 --heartbeat-timeout {heartbeat_timeout} --store {self.store}"
        (cluster.folder / "train.py").write_text(SCRIPT)

    def start(self, *ranks, world_size=3, flags="", **variables):
        for rank in ranks:
            line = f"coxless run -n 1 --first-rank {rank} --world-size {max(world_size, rank + 1)} {self.flags} {flags}"
            self.launchers[rank] = self.cluster.hosts[rank].start(
                f"{line} train.py", COXLESS_EVENTS="events.jsonl", COXLESS_TRACE="trace", **variables
            )

    def trains_with(self, size, rank):
        """Wait until this rank has made more steps in a crew of this size."""

        def sizes():
            return re.findall(r"size (\d+)", self.launchers[rank].output)

        before = len(sizes())
        self.cluster.until(lambda: sizes()[before:][-5:] == [str(size)] * 5, f"{size} ranks train")

    def events(self, name):
        lines = (self.cluster.folder / "events.jsonl").read_text().split("\n")[:-1]
        return [event for event in map(json.loads, lines) if event["event"] == name]

    def ends_well(self, *ranks):
        (self.cluster.folder / "stop").touch()
        for rank in ranks:
            assert self.launchers[rank].wait() == 0, self.cluster.logs()
            assert "lost False" in self.launchers[rank].output
        assert not [event for event in self.events("rank_restarted") if event["rank"] in ranks]


def test_a_short_refusal_is_a_stall_and_evicts_nobody(cluster):
    h0, h1, h2 = cluster.hosts
    job = Job(cluster, heartbeat_timeout=120)
    job.start(0, 1, 2)
    job.trains_with(3, rank=0)
    cluster.cut(h2, h0, h1, how="reject")
    cluster.until(lambda: job.events("link_down"), "a rank names the link")
    cluster.heal()
    job.trains_with(3, rank=0)
    job.ends_well(0, 1, 2)
    assert not job.events("evicted")
    assert "size 2" not in job.launchers[0].output


def test_whatever_cuts_a_host_off_the_others_go_on_and_it_returns_by_itself(cluster):
    h0, h1, h2 = cluster.hosts
    job = Job(cluster)
    job.start(0, 1, 2)
    faults = [
        ((h0, h1, h2), {"how": "drop"}, 0, "no answer"),
        ((h1, h2), {"how": "drop"}, 2, "rank 1 on host h1"),
        ((h1, h0, h2), {"how": "reject"}, 1, "Connection refused"),
        ((h2, h0, h1), {"how": "large"}, 2, "large packets are lost"),
        ((h0, h1, h2), {"how": "drop", "one_way": True}, 0, "no answer"),
    ]
    for hosts, fault, culprit, reason in faults:
        healthy = (culprit + 1) % 3
        job.trains_with(3, rank=healthy)
        before = len(job.events("evicted"))
        cluster.cut(*hosts, **fault)
        job.trains_with(2, rank=healthy)
        evictions = job.events("evicted")[before:]
        assert {(each["suspect"], each["cause"]) for each in evictions} == {(culprit, "cut_off")}, cluster.logs()
        assert reason in evictions[0]["message"]
        cluster.heal()
    job.trains_with(3, rank=0)
    job.ends_well(0, 1, 2)
    code, said = cluster.store.attempt("coxless validate trace")
    assert code == 0, said


def test_a_newcomer_with_a_wrong_interface_or_behind_a_firewall_fails_alone(cluster):
    h0, h1, h2 = cluster.hosts
    job = Job(cluster)
    job.start(0, 1, world_size=2)
    job.trains_with(2, rank=0)
    job.start(2, flags="--restarts 0", GLOO_SOCKET_IFNAME="eth7")
    assert job.launchers[2].wait() == 1
    assert re.search("host h2 has no interface 'eth7': .* It has lo, eth0", job.launchers[2].output)
    cluster.cut(h2, h0, h1)
    job.start(2, flags="--restarts 0")
    assert job.launchers[2].wait() == 1
    assert "rank 2 cannot connect to the other ranks: on host h2, it cannot reach rank 0" in job.launchers[2].output
    job.trains_with(2, rank=0)
    job.ends_well(0, 1)


def test_hosts_that_all_listen_at_their_loopback_fail_and_name_the_variable(tmp_path):
    with Cluster(tmp_path, hosts=2) as cluster:
        job = Job(cluster)
        job.start(0, 1, world_size=2, flags="--restarts 0", GLOO_SOCKET_IFNAME="lo")
        for rank, launcher in job.launchers.items():
            assert launcher.wait() == 1, cluster.logs()
            assert (
                f"host h{rank} listens at the loopback address 127.0.0.1. Check GLOO_SOCKET_IFNAME" in launcher.output
            )

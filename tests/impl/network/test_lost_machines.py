"""A machine that vanishes closes no connection. The others go on before the heartbeat timeout, and lose nothing."""

import re
import signal
import time

import pytest

from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.network.job import TIMED_OUT, Job

pytestmark = [pytest.mark.processes, pytest.mark.long]


@pytest.mark.parametrize(("cluster", "lost"), [("IPv4", 0), ("IPv6", 1)], indirect=["cluster"])
def test_the_others_drop_a_vanished_machine_early_and_take_it_back_after_its_reboot(cluster: Cluster, lost) -> None:
    job = Job.on(cluster)
    cluster.lose(cluster.hosts[lost])
    job.trains_on(*{0, 1, 2} - {lost})
    cluster.replace(cluster.hosts[lost])
    job.start(lost)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert job.said(f"rank {lost} is dropped") == job.said("dropped") != []
    assert not job.said(TIMED_OUT)


@pytest.mark.parametrize("cluster", ["IPv6"], indirect=True)
def test_with_only_ipv6_a_kill_is_noticed_by_its_closed_connection(cluster: Cluster) -> None:
    job = Job.on(cluster)
    job.processes[1].signal(signal.SIGKILL)
    job.trains_on(0, 2)
    job.ends_as_one_process(0, 2)
    assert job.said("rank 1 is dropped: connection closed"), cluster.logs()


def test_under_launchers_too_the_others_drop_a_vanished_machine_early(cluster: Cluster) -> None:
    job = Job(cluster, "coxless run --nnodes 3 --nproc-per-node 1 --master-addr h0 --node-rank {} loop.py")
    cluster.lose(cluster.hosts[2])
    job.trains_on(0, 1)
    cluster.replace(cluster.hosts[2])
    job.start(2)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert job.said("rank 2 is dropped"), cluster.logs()
    assert not job.said(TIMED_OUT)


def test_the_survivors_keep_the_state_when_the_stores_machine_reboots_and_its_rank_comes_first(cluster) -> None:
    job = Job.on(cluster, server=cluster.hosts[0])
    cluster.lose(cluster.hosts[0])
    rebooted = cluster.replace(cluster.hosts[0], up=False)
    cluster.serve(rebooted)
    newcomer = job.start(0)
    job.until(lambda: "joined" in newcomer.output, "rank 0 is in the empty store")
    time.sleep(2)  # the port of its switch is late
    cluster.link(rebooted, up=True)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()


def start_a_slow_transfer_to_rank_2(cluster: Cluster, megabytes: int) -> Job:
    """Returns when the first of these megabytes has arrived. Each takes a second."""
    job, receiver = Job.on(cluster, BALLAST=megabytes), cluster.hosts[2]
    job.processes[2].signal(signal.SIGKILL)
    job.trains_on(0, 1)
    cluster.limit(receiver, megabits=8)
    before = receiver.received()
    job.start(2)
    job.until(lambda: receiver.received() > before + 10**6, "the transfer is under way")
    return job


def test_a_long_transfer_is_logged_with_its_size_and_drops_nobody(cluster: Cluster) -> None:
    job = start_a_slow_transfer_to_rank_2(cluster, megabytes=24)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert len(job.said("dropped")) == 1, cluster.logs()  # the kill
    lines = job.said(r"the training waits while [\d.]+ MiB of the state go from .* to rank 2: \d+ %")
    shares = {int(re.findall(r"(\d+) %", line)[0]) for line in lines}
    assert min(shares, default=100) < 100 and 100 in shares, cluster.logs()
    assert all(20 < float(re.findall(r"([\d.]+) MiB of", line)[0]) < 25 for line in lines)


@pytest.mark.parametrize("lost", [0, 2], ids=["a holder", "the receiver"])
def test_a_machine_that_vanishes_during_a_transfer_is_dropped_early(cluster: Cluster, lost: int) -> None:
    job = start_a_slow_transfer_to_rank_2(cluster, megabytes=10)
    cluster.lose(cluster.hosts[lost])
    others = {0, 1, 2} - {lost}
    job.trains_on(*others)
    job.ends_as_one_process(*others)
    assert len(job.said("dropped")) == 2, cluster.logs()  # with the kill
    assert not job.said(TIMED_OUT)
    assert not job.said("reaches the others again"), cluster.logs()  # the transfer passes the lost machine by

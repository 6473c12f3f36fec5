"""A network that is slow, lossy, full, forgetful or briefly away costs time, and no rank."""

import json
import shlex
import signal
import time

import pytest

from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.launcher.cluster.job import steps
from tests.impl.network.job import Job

pytestmark = [pytest.mark.processes]

SINK = """
import socket, socketserver
class Sink(socketserver.BaseRequestHandler):
    def handle(self):
        while self.request.recv(2**16): pass
server = socketserver.ThreadingTCPServer(("", 9), Sink)
print("ready")
server.serve_forever()
"""
FILL = """
import socket, sys, time
end = time.monotonic() + 20
with socket.create_connection((sys.argv[1], 9)) as connection:
    while time.monotonic() < end:
        connection.sendall(bytes(2**14))
"""


def test_on_a_slow_and_lossy_network_a_killed_rank_is_dropped_and_returns(cluster: Cluster) -> None:
    cluster.delay(0.02, jitter=0.004)
    cluster.lose_packets(0.01, seed=1)
    job = Job.on(cluster)
    job.processes[1].signal(signal.SIGKILL)
    job.trains_on(0, 2)
    job.start(1)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert job.said("rank 1 is dropped") == job.said("dropped") != []
    assert job.said("rank 1 is back")


@pytest.mark.long
@pytest.mark.parametrize("away", ["h1", "store"])
def test_outages_of_3_s_drop_nobody(cluster: Cluster, away: str) -> None:
    job = Job.on(cluster)
    (host,) = (each for each in cluster.running if each.name == away)
    for _ in range(4):  # at different times between two heartbeats
        cluster.link(host, up=False)
        time.sleep(3)
        cluster.link(host, up=True)
        job.trains_on(0, 1, 2)
    job.ends_without_a_drop()


@pytest.mark.long
def test_a_loss_of_5_percent_on_a_slow_network_drops_nobody(cluster: Cluster) -> None:
    cluster.delay(0.05, jitter=0.01)
    cluster.lose_packets(0.05, seed=2)
    job = Job.on(cluster)
    time.sleep(30)
    job.trains_on(0, 1, 2)
    job.ends_without_a_drop()


@pytest.mark.long
def test_a_rank_that_holds_the_gil_for_12_s_is_not_dropped(cluster: Cluster) -> None:
    job, hold = Job.on(cluster), cluster.folder / "hold-h1"
    (draft := cluster.folder / "draft").write_text("12")
    draft.rename(hold)
    job.until(lambda: not hold.exists(), "rank 1 takes the GIL")
    job.trains_on(0, 1, 2)
    job.ends_without_a_drop()


@pytest.mark.long
def test_a_link_that_other_traffic_fills_drops_nobody(cluster: Cluster) -> None:
    job, (_, h1, h2) = Job.on(cluster), cluster.hosts
    cluster.limit(h1, megabits=4)
    sinks = [host.start(f"python -IuS -c {shlex.quote(SINK)}") for host in (h1, h2)]
    job.until(lambda: all("ready" in sink.output for sink in sinks), "the sinks listen")
    before, fill = h1.received(), f"python -IS -c {shlex.quote(FILL)}"
    senders = [sender.start(f"{fill} {receiver.name}") for sender, receiver in [(h1, h2), (h2, h1)] * 4]
    assert {sender.wait() for sender in senders} == {0}
    assert h1.received() - before > 7e6  # of the 10 MB that fit into 20 s
    job.trains_on(0, 1, 2)
    job.ends_without_a_drop()


@pytest.mark.long
def test_a_step_that_outlasts_the_memory_of_a_nat_needs_one_attempt(cluster: Cluster) -> None:
    cluster.nat(idle=15, how="reject")
    job = Job.on(cluster, LONG_STEPS=json.dumps({10: 25}))

    def attempts() -> int:
        return max([step.position for step in steps(host)].count(10) for host in cluster.hosts)

    job.until(lambda: job.position(0) > 10 or attempts() > 1, "the long step is over")
    assert attempts() == 1, cluster.logs()
    job.ends_without_a_drop()


@pytest.mark.long
@pytest.mark.parametrize("how", ["drop", "reject"])
def test_the_ranks_connect_again_when_a_nat_forgets_all_connections(cluster: Cluster, how) -> None:
    cluster.nat(idle=600, how=how)
    job = Job.on(cluster)
    cluster.flush_nat()
    job.trains_on(0, 1, 2)
    job.ends_without_a_drop()

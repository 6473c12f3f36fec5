"""Without GLOO_SOCKET_IFNAME, the host name says where a launcher and its ranks listen."""

import ctypes

import pytest

from tests.impl.launcher.cluster.hosts import Cluster
from tests.impl.network.job import TIMED_OUT, Job

pytestmark = [pytest.mark.processes, pytest.mark.long]

FIRST_ADDRESS = "import socket; print(socket.getaddrinfo(socket.gethostname(), None)[0][4][0])"


def test_a_host_name_that_resolves_to_a_link_local_address_first_does_not_end_the_job(cluster: Cluster) -> None:
    try:
        ctypes.CDLL("libnss_myhostname.so.2")
    except OSError:
        pytest.skip("nss-myhostname is not installed: apt-get install libnss-myhostname")
    (cluster.folder / "nsswitch.conf").write_text("hosts: myhostname files\n")
    for number, host in enumerate(cluster.hosts):
        host.run(f"ip address add fe80::{number + 1}/64 dev eth0 nodad")
        host.run("mount --bind nsswitch.conf /etc/nsswitch.conf")
        assert host.run(f"python -IS -c '{FIRST_ADDRESS}'").startswith("fe80::")
    line = (
        f"coxless run --nnodes 3 --nproc-per-node 1 --master-addr {cluster.hosts[0].address} --node-rank {{}} loop.py"
    )
    job = Job(cluster, line, GLOO_SOCKET_IFNAME=None)
    cluster.lose(cluster.hosts[2])
    job.trains_on(0, 1)
    job.ends_as_one_process(0, 1)
    assert not job.said(f"cannot listen|Invalid argument|{TIMED_OUT}")

"""Without GLOO_SOCKET_IFNAME, the host name says where a launcher and its ranks listen."""

import ctypes
import json
import shutil

import pytest

from tests.impl.launcher.cluster.hosts import Cluster, Host
from tests.impl.network import loop
from tests.impl.network.job import TIMED_OUT, Job

pytestmark = [pytest.mark.processes, pytest.mark.long]

FIRST_ADDRESS = "import socket; print(socket.getaddrinfo(socket.gethostname(), None)[0][4][0])"
TRACKED = """
import json, pathlib, socket
import coxless, loop, torch, torch.distributed as dist

dist.init_process_group("gloo")
model, optimizer = loop.build()
ddp = torch.nn.parallel.DistributedDataParallel(model)
for position in coxless.track(ddp, optimizer).range(10):
    optimizer.zero_grad()
    loop.loss_of(ddp, loop.batch(position).chunk(3)[dist.get_rank()]).backward()
    optimizer.step()
pathlib.Path(f"{socket.gethostname()}.result").write_text(json.dumps(loop.weights_of(model)))
dist.barrier()
dist.destroy_process_group()
"""


def resolve_to_link_local(host: Host) -> None:
    del host.variables["GLOO_SOCKET_IFNAME"]
    (host.folder / "nsswitch.conf").write_text("hosts: myhostname files\n")
    host.run(f"ip address add fe80::{host.mac[-2:]}/64 dev eth0 nodad && mount --bind nsswitch.conf /etc/nsswitch.conf")
    assert host.run(f"python -IS -c '{FIRST_ADDRESS}'").startswith("fe80::")


@pytest.fixture
def run(cluster: Cluster) -> str:
    """The start of a launcher's command, on hosts whose names resolve to a link-local address first."""
    try:
        ctypes.CDLL("libnss_myhostname.so.2")
    except OSError:
        pytest.skip("nss-myhostname is not installed: apt-get install libnss-myhostname")
    for host in cluster.hosts:
        resolve_to_link_local(host)
    return f"coxless run --nnodes 3 --nproc-per-node 1 --master-addr {cluster.hosts[0].address}"


def test_launchers_with_savepoints_pass_over_a_link_local_address(cluster: Cluster, run: str) -> None:
    shutil.copy(loop.__file__, cluster.folder)
    (cluster.folder / "tracked.py").write_text(TRACKED)
    line = f"{run} --savepoints --savepoint-every 3 --node-rank {{}} tracked.py".format
    launchers = [host.start(line(number)) for number, host in enumerate(cluster.hosts)]
    cluster.until(lambda: None not in [each.code for each in launchers], "the job ends")
    assert {each.code for each in launchers} == {0}, cluster.logs()
    for host in cluster.hosts:
        weights = json.loads((cluster.folder / f"{host.name}.result").read_text())
        assert weights == pytest.approx(loop.plain_weights(10), abs=1e-10)


def test_ranks_watch_each_other_despite_a_link_local_address(cluster: Cluster, run: str) -> None:
    job = Job(cluster, f"{run} --node-rank {{}} loop.py")
    cluster.lose(cluster.hosts[2])
    job.trains_on(0, 1)
    resolve_to_link_local(cluster.replace(cluster.hosts[2]))
    job.start(2)
    job.trains_on(0, 1, 2)
    job.ends_as_one_process()
    assert not job.said(f"cannot listen|Invalid argument|{TIMED_OUT}")

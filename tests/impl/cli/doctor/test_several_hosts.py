"""`coxless doctor` and `coxless status` on hosts in namespaces, healthy and with real faults."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.impl.cli.doctor.test_one_machine import levels, lines_of
from tests.impl.launcher.cluster.hosts import Cluster, Process, require

pytestmark = [pytest.mark.processes, pytest.mark.long]

TRAIN = """
import time, torch, coxless
from coxless.training import DataParallel
model = torch.nn.Linear(2, 1)
with coxless.join_from_env() as crew:
    for step in DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.0)).steps(10**6):
        print("size", step.size)
        time.sleep(0.1)
        model(torch.ones(2)).sum().backward()
"""
SILENT_NAME_SERVER = """
import re, socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
print("ready")
while True:
    name = server.recv(512)[12:].partition(bytes(1))[0]
    print(*re.findall("[-a-z0-9]+", name.decode()))
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as made:
        yield made


def ended(cluster: Cluster, doctors: list[Process], code: int) -> list[dict[str, str]]:
    cluster.until(lambda: all(each.code is not None for each in doctors), "the doctors end", seconds=280)
    assert [each.code for each in doctors] == [code] * len(doctors), cluster.logs()
    return [lines_of(each.output) for each in doctors]


def test_healthy_hosts_pass_with_the_flags_of_torchrun(tmp_path: Path) -> None:
    with Cluster(tmp_path, hosts=2) as cluster:
        line = "coxless doctor --nnodes 2 --nproc-per-node 1 --master-addr h0 --checkpoint saved/here --node-rank"
        doctors = [host.start(f"{line} {number}") for number, host in enumerate(cluster.hosts)]
        for lines in ended(cluster, doctors, 0):
            assert levels(lines).endswith("ok ok ok ok ok ok"), lines
            assert lines["interfaces"] == "ok h0 at 10.30.0.100, h1 at 10.30.0.101"
        assert not (tmp_path / "saved").exists()


def test_every_host_tells_of_a_loopback_address_a_wrong_mtu_and_a_folder_that_is_not_shared(cluster: Cluster) -> None:
    store, (h0, h1, h2) = cluster.etcd(), cluster.hosts
    cluster.cut(h0, h1, how="large")
    h1.run("mkdir saved && mount -t tmpfs none saved")
    line = f"coxless doctor --ranks 1 --world-size 3 --store {store} --checkpoint saved --first-rank"
    doctors = [h0.start(f"{line} 0"), h1.start(f"{line} 1"), h2.start(f"{line} 2", GLOO_SOCKET_IFNAME="lo")]
    for lines in ended(cluster, doctors, 1):
        assert lines["interfaces"].startswith("FAIL the ranks on h2 would listen at 127.0.0.1")
        assert lines["interfaces"].endswith("set GLOO_SOCKET_IFNAME there to eth0")
        assert lines["links"].startswith("FAIL h0 does not reach h1 (it connects, but large packets are lost)")
        assert "h1 does not see what h0, h2 wrote" in lines["checkpoint"]
    assert list((cluster.folder / "saved").iterdir()) == []


def test_a_silent_name_server_is_worth_a_warning_only_behind_nscd(tmp_path: Path) -> None:
    require("nscd", "nscd")
    with Cluster(tmp_path, hosts=1) as cluster:
        (host,) = cluster.hosts
        (tmp_path / "silent.py").write_text(SILENT_NAME_SERVER)
        (tmp_path / "nscd.conf").write_text("enable-cache hosts yes\npersistent hosts no\nshared hosts no\n")
        (tmp_path / "nsswitch.conf").write_text("hosts: files dns\n")
        host.run("mount --bind nsswitch.conf /etc/nsswitch.conf && mount -t tmpfs run /run && mkdir /run/nscd")
        server = host.start("python -IuS silent.py")
        cluster.until(lambda: "ready" in server.output, "the name server listens")
        doctor = f"coxless doctor --ranks 1 --store {cluster.serve()}"
        assert "warn" not in host.run(doctor)

        host.start("nscd --foreground --config-file nscd.conf", RES_OPTIONS="")  # not the tests' short timeout
        cluster.until(lambda: host.attempt("test -S /run/nscd/socket")[0] == 0, "nscd listens")
        (warning,) = (line for line in host.run(doctor).splitlines() if line.startswith("warn  names"))
        assert "a reverse lookup takes over 2 s" in warning
        assert "enable-cache hosts no" in warning
        assert server.output.splitlines()[1] == "100 0 30 10 in-addr arpa"  # the host's own address


def test_status_names_a_host_that_is_cut_off_and_nobody_when_it_is_back(cluster: Cluster) -> None:
    store, (h0, h1, h2) = cluster.etcd(), cluster.hosts
    (cluster.folder / "train.py").write_text(TRAIN)
    times = {"COXLESS_HEARTBEAT_TIMEOUT": 12, "COXLESS_STORE": store, "WORLD_SIZE": 3}
    ranks = [host.start("python train.py", RANK=rank, **times) for rank, host in enumerate(cluster.hosts)]
    watch = cluster.store.start(f"coxless status {store} --watch --json")

    def reports() -> list[dict[str, Any]]:
        return [json.loads(line) for line in watch.output.split("\n")[:-1] if line.startswith("{")]

    def causes() -> list[dict[str, Any]]:
        return [cause for report in reports() for cause in report["causes"]]

    cluster.until(lambda: all(each.output.count("size 3") > 5 for each in ranks) and reports(), "they train")
    cluster.cut(h2, h0, h1)
    cluster.until(lambda: any("rank 2 is in quarantine" in each["text"] for each in causes()), "the quarantine")
    assert any("has cut off rank 2 on h2 from ranks 0, 1" in report["summary"] for report in reports())
    # For a moment only one of its two links may be known to be cut.
    assert {tuple(each["ranks"]) for each in causes() if each["kind"] != "link_down"} == {(2,)}
    cluster.heal()
    cluster.until(lambda: not reports()[-1]["causes"] and reports()[-1]["state"] == "running", "it is back")
    assert [process["takes_part"] for process in reports()[-1]["processes"]] == [True] * 3

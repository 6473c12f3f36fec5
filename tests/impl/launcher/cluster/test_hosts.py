"""The faults of the test hosts are what they claim to be: other tests would pass on links that were never cut."""

import shlex
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.impl.launcher.cluster.hosts import Cluster, Host, Process

pytestmark = [pytest.mark.processes, pytest.mark.long]

ECHO = """
import socket, socketserver
class Echo(socketserver.StreamRequestHandler):
    def handle(self): self.wfile.write(self.rfile.readline())
socketserver.ThreadingTCPServer.address_family = socket.AF_INET6  # takes IPv4 too
server = socketserver.ThreadingTCPServer(("", 7), Echo)
print("ready")
server.serve_forever()
"""
ASK = """
import socket, sys
try:
    with socket.create_connection((sys.argv[1], 7), float(sys.argv[3])) as connection:
        connection.sendall(bytes(int(sys.argv[2])) + b"\\n")
        print(len(connection.makefile("rb").readline()) - 1)
except OSError as error:
    print(type(error).__name__)
"""
ASK_LATER = """
import os, socket, time
with socket.create_connection(("h1", 7), 3) as connection:
    print("connected", flush=True)
    while not os.path.exists("ask"):
        time.sleep(0.01)
    try:
        connection.sendall(b"\\n")
        print(len(connection.recv(1)))
    except OSError as error:
        print(type(error).__name__)
"""
COUNT_LOSSES = """
import socket
receiver = socket.socket(type=socket.SOCK_DGRAM)
receiver.setsockopt(socket.SOL_SOCKET, 33, 2**23)  # SO_RCVBUFFORCE
receiver.bind(("", 9))
print("ready", flush=True)
missing = set(range(2000))
while (number := int(receiver.recv(9))) < 2000:
    missing.remove(number)
print(*sorted(missing))
"""
SEND = """
import socket
sender, address = socket.socket(type=socket.SOCK_DGRAM), (socket.gethostbyname("h1"), 9)
for number in range(2020):
    sender.sendto(b"%d" % number, address)
"""


@pytest.fixture(params=["IPv4", "IPv6"])
def either(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, ipv6=request.param == "IPv6") as made:
        assert ("inet " in made.store.run("ip address show eth0")) == (request.param == "IPv4")
        yield made


def python(cluster: Cluster, host: Host, program: str, first_word: str = "ready") -> Process:
    process = host.start(f"python -IuS -c {shlex.quote(program)}")
    cluster.until(lambda: first_word in process.output, first_word)
    return process


def test_each_fault_cuts_its_links_only_and_heals(either: Cluster) -> None:
    cluster, (h0, h1, h2) = either, either.hosts
    (cluster.folder / "ask.py").write_text(ASK)
    echo = python(cluster, h1, ECHO)

    def ask(host: Host, size: int = 1, seconds: float = 30) -> str:
        return host.run(f"python -IS ask.py h1 {size} {seconds}").strip()

    cluster.cut(h0, h1, one_way=True)
    assert (ask(h0, seconds=0.3), ask(h2)) == ("TimeoutError", "1")
    cluster.heal()
    cluster.cut(h0, h1, how="reject")
    assert ask(h0) == "ConnectionRefusedError"
    cluster.heal()
    cluster.cut(h0, h1, how="large")
    assert (ask(h0), ask(h0, 1000, seconds=0.3)) == ("1", "TimeoutError")
    cluster.heal()
    assert ask(h0, 1000) == "1000"
    cluster.link(h0, up=False)
    assert ask(h0, seconds=0.3) in ("TimeoutError", "OSError")
    assert (h2.run("hostname"), h2.run("ip route show default; ip -6 route show default")) == ("h2\n", "")
    h1.close()
    assert echo.code == -9


def test_a_delay_holds_between_any_two_hosts_and_after_a_reboot_and_leaves_no_process(cluster: Cluster) -> None:
    h0, h1, h2 = cluster.hosts
    cluster.delay(0.1, jitter=0.02)
    cluster.lose(h1)
    pairs = [(h0, cluster.replace(h1)), (h2, cluster.store)]
    assert min(cluster.round_trip(*pair, count=3) for pair in pairs) > 0.075
    networks = {Path(f"/proc/{host.pid}/ns/net").readlink() for host in cluster._made if host.is_up}
    cluster.close()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended
            # The kernel reuses the number of a namespace, so the folder has to match too.
            assert (process / "ns/net").readlink() not in networks or (process / "cwd").readlink() != cluster.folder


def test_a_limited_cable_takes_its_time_in_both_directions(cluster: Cluster) -> None:
    h0, h1, _ = cluster.hosts
    (cluster.folder / "ask.py").write_text(ASK)
    python(cluster, h1, ECHO)
    cluster.limit(h0, megabits=8)
    began = time.monotonic()
    assert h0.run("python -IS ask.py h1 1000000 30") == "1000000\n"
    assert time.monotonic() - began > 1.9
    assert h0.received() > 1_000_000


def test_the_seed_decides_which_packets_are_lost(cluster: Cluster) -> None:
    h0, h1, _ = cluster.hosts

    def lost(seed: int) -> list[str]:
        receiver = python(cluster, h1, COUNT_LOSSES)
        cluster.lose_packets(0.05, seed)
        h0.run(f"python -IS -c {shlex.quote(SEND)}")
        assert receiver.wait() == 0
        cluster.heal()
        return receiver.output.split()[1:]

    first = lost(1)
    assert len(first) == 100
    assert first == lost(1) != lost(2)


@pytest.mark.parametrize(("how", "error"), [("drop", "TimeoutError"), ("reject", "ConnectionResetError")])
def test_a_nat_forgets_a_connection_that_is_idle_or_older_than_a_flush(cluster: Cluster, how, error) -> None:
    h0, h1, _ = cluster.hosts
    python(cluster, h1, ECHO)

    def ask_after(meanwhile) -> str:
        (cluster.folder / "ask").unlink(missing_ok=True)
        asker = python(cluster, h0, ASK_LATER, "connected")
        meanwhile()
        (cluster.folder / "ask").touch()
        asker.wait()
        return asker.output.split()[-1]

    cluster.nat(idle=1, how=how)
    assert ask_after(lambda: time.sleep(2)) == error
    cluster.nat(idle=600, how=how)
    assert ask_after(lambda: time.sleep(2)) == "1"
    assert ask_after(cluster.flush_nat) == error
    assert ask_after(lambda: None) == "1"

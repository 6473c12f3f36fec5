"""Probes and lines, on the loopback."""

import math
import os
import socket
import struct
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from coxless.errors import PeerUnreachableError
from coxless.protocol.notes import HealthReport
from coxless.runtime.peers import links
from tests.project.tiers.polling import until


@pytest.fixture
def listener():
    made = links.Listener("127.0.0.1")
    yield made
    made.close()


def test_a_probe_passes_at_a_listener_and_names_the_reason_elsewhere(listener):
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        addresses = {3: listener.address, 5: links.Address(*deaf.getsockname())}
        assert links.unreachable(addresses, 30) == {5: "Connection refused"}


@pytest.mark.slow
def test_a_listener_answers_more_probes_than_its_backlog_holds_and_keeps_no_descriptor(listener):
    for _ in range(10):
        assert links.unreachable(dict.fromkeys(range(500), listener.address), 30) == {}
    listener.close()
    listener._thread.join(30)
    assert links.unreachable({0: listener.address}, 30) == {0: "Connection refused"}


def test_the_address_is_that_of_gloos_interface(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    assert links.own_host() == "127.0.0.1"


@pytest.mark.parametrize("value", ["nosuch0", "lo,nosuch0"])
def test_an_interface_that_the_host_lacks_is_named_with_those_that_it_has(monkeypatch, value):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", value)
    with pytest.raises(PeerUnreachableError, match=r"no interface 'nosuch0': set it to .* It has .*\blo\b"):
        links.own_host()


def test_a_forked_child_does_not_answer_for_its_parent(listener):
    if (child := os.fork()) == 0:
        os._exit(int(listener._server.fileno() != -1))
    assert os.waitpid(child, 0)[1] == 0
    assert links.unreachable({0: listener.address}, 30) == {}


@pytest.mark.parametrize(("address", "port"), [("", 0), ("a.name", 80), ("127.0.0.1", 0), ("127.0.0.1", 70000)])
def test_only_an_ip_address_with_a_port_is_probed(address, port):
    assert links.address_in(HealthReport(address=address, port=port)) is None


@pytest.fixture
def hold():
    """Holds a line in a thread, and returns the future of its end."""
    line = links.Line()
    with ThreadPoolExecutor(1) as pool:
        yield lambda address: pool.submit(line.hold, links.Address(*address), "1.1-a", bool, float)
        line.close()


def established(listener, hold):
    listener.name = "1.1-a"
    end = hold(listener.address)
    until(lambda: math.inf in list(listener._accepted.values()))
    return end


def test_a_line_is_closed_with_its_listener_although_a_forked_child_lives_on(listener, hold):
    end, (waits, ends) = established(listener, hold), os.pipe()
    if (child := os.fork()) == 0:
        os.read(waits, 1)
        os._exit(0)
    try:
        listener.close()
        assert end.result(10) is links.End.CLOSED
    finally:
        os.write(ends, b"x")
        os.waitpid(child, 0)
        os.close(waits), os.close(ends)
    assert hold(listener.address).result(30) is links.End.UNANSWERED


def test_a_reset_breaks_a_line(listener, hold):
    end = established(listener, hold)
    (accepted,) = listener._accepted
    accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    listener.close()
    assert end.result(30) is links.End.BROKEN


def test_a_line_to_another_process_at_the_same_port_is_not_answered(listener, hold):
    listener.name = "1.2-b"
    end = hold(listener.address)
    until(lambda: listener._accepted)
    listener.close()
    assert end.result(30) is links.End.UNANSWERED


@pytest.mark.parametrize("reply", [b"", b"1.1-a", b"HTTP/1.1 503 Service Unavailable\r\n"])
def test_a_proxy_that_accepts_and_closes_does_not_establish_a_line(hold, reply):
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        end = hold(proxy.getsockname())
        with proxy.accept()[0] as accepted:
            accepted.recv(64)
            accepted.sendall(reply)
        assert end.result(30) is links.End.UNANSWERED


@pytest.mark.parametrize("sent", [b"", b"1.1-", b"GET / HTTP/1.1\r\n\r\n", bytes(range(256)) * 4096], ids=len)
def test_a_stranger_gets_no_answer_and_disturbs_no_line(listener, hold, sent):
    end = established(listener, hold)
    with socket.create_connection(listener.address, 30) as stranger:
        stranger.sendall(sent)
        stranger.shutdown(socket.SHUT_WR)
        assert stranger.recv(64) == b""
    assert not end.done() and listener._thread.is_alive()


@pytest.mark.parametrize(
    ("hosts", "taken"),
    [
        ([], None),
        (["127.0.1.1", "10.1.2.3"], "127.0.1.1"),  # as Gloo does
        (["fe80::1%eth0", "127.0.0.2", "10.1.2.3", "fd00::1"], "10.1.2.3"),
        (["fe80::1%eth0", "::1"], "fe80::1%eth0"),
    ],
)
def test_a_link_local_address_is_taken_only_where_no_other_reaches_another_host(hosts, taken):
    assert links.usable(hosts) == taken


ON_ITS_OWN_ADDRESS = """
from coxless.runtime.peers import links
listener = links.Listener(links.own_host())
print(listener.address.host, links.unreachable({0: listener.address}, 30))
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("addresses", "taken"),
    [(["fe80::5", "fd77::5"], "fd77::5"), (["fe80::5"], "fe80::5%eth0")],
    ids=["global", "local"],
)
def test_an_interface_with_only_ipv6_answers_probes(addresses, taken):
    if subprocess.run(["unshare", "-rn", "true"], check=False).returncode:
        pytest.skip("needs network namespaces")
    set_up = [
        "ip link set lo up",
        "ip link add eth0 type veth peer name far",
        "ip link set eth0 addrgenmode none up",
        "ip link set far up",
        *(f"ip address add {each}/64 dev eth0 nodad" for each in addresses),
    ]
    script = f'{" && ".join(set_up)} && GLOO_SOCKET_IFNAME=eth0 exec "$0" -c "$1"'
    command = ["unshare", "-rn", "sh", "-c", script, sys.executable, ON_ITS_OWN_ADDRESS]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stdout == f"{taken} {{}}\n"

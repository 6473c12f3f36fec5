"""The probe of a link, on the loopback."""

import os
import socket

import pytest

from coxless.errors import PeerUnreachableError
from coxless.protocol.notes import HealthReport
from coxless.runtime.peers import links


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

"""Getting a store: which one the environment names, how long to wait, where a server listens, and how it ends.

No test here needs a real server.
"""

import logging
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch.distributed as dist

from coxless.errors import StoreUnreachableError, UnfitStoreError
from coxless.stores import connect as store
from coxless.stores import server, tcp_store
from coxless.stores.address import TcpAddress
from coxless.stores.listening import bind, reachable, warn_if_open
from coxless.stores.server import StoreServer
from coxless.stores.torch_stores import address, base_of, fresh_clone, has_native_barrier, runs_server, socket_of
from tests.impl.crews import stopped
from tests.impl.virtual import Clock, VirtualStore

# --- which one


@pytest.fixture
def opened(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What was connected to, and what was started."""
    found: list[str] = []
    monkeypatch.setattr(store, "connect", lambda address, timeout: found.append(f"connect {address}"))
    monkeypatch.setattr(store, "bind", lambda host, port: f"{host}:{port}")
    monkeypatch.setattr(store, "listen", lambda bound, host, **options: found.append(f"listen {bound}"))
    return found


def test_under_torchrun_the_store_is_that_of_its_agent(opened: list[str]) -> None:
    environment = {"MASTER_ADDR": "::1", "MASTER_PORT": "7", "RANK": "0", "TORCHELASTIC_USE_AGENT_STORE": "True"}
    store.store_from_env(environment=environment)
    store.store_from_env(environment={**environment, "COXLESS_STORE": "h:1"})
    assert opened == ["connect [::1]:7", "connect h:1"]


def test_without_a_launcher_only_rank_0_runs_the_store(opened: list[str]) -> None:
    for rank in "012":
        store.store_from_env(environment={"MASTER_ADDR": "h", "MASTER_PORT": "7", "RANK": rank})
    assert opened == ["listen h:7", "connect h:7", "connect h:7"]


def test_the_kind_of_a_store_is_that_of_the_one_under_all_prefixes() -> None:
    own = dist.HashStore()
    assert type(base_of(dist.PrefixStore("a", dist.PrefixStore("b", own)))) is dist.HashStore
    store.refuse_unfit(dist.PrefixStore("a", own))


# --- how long it is waited for


class Listener:
    """What is at the port: nothing before `comes`, then itself, or the client that asks."""

    def __init__(self, clock: Clock, *, comes: float, meets_itself: int = 0) -> None:
        self.clock, self.comes, self.meets_itself = clock, comes, meets_itself
        self.knocks = 0

    def create_connection(self, where: tuple[str, int], timeout: float) -> Any:
        self.knocks += 1
        if self.clock.now < self.comes:
            raise ConnectionRefusedError(111, "Connection refused")
        self.meets_itself -= 1
        return self

    def __enter__(self) -> Listener:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def getsockname(self) -> str:
        return "client"

    def getpeername(self) -> str:
        return "client" if self.meets_itself >= 0 else "server"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock().installed(monkeypatch, "stores.tcp_store")


def knock(clock: Clock, monkeypatch: pytest.MonkeyPatch, limit: float, **options: Any) -> Listener:
    listener = Listener(clock, **options)
    monkeypatch.setattr("socket.create_connection", listener.create_connection)
    tcp_store._wait_for_listener(TcpAddress("h", 7), clock.now + limit, timedelta(seconds=limit))
    return listener


def test_a_store_that_comes_late_is_found_within_half_a_second(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    comes = clock.now + 61.3
    listener = knock(clock, monkeypatch, 100, comes=comes)
    assert comes <= clock.now <= comes + 0.5
    assert listener.knocks < 130


def test_a_store_that_never_comes_is_an_error_at_the_deadline(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    began = clock.now
    with pytest.raises(StoreUnreachableError, match=r"no store at h:7 within 10 s: connection refused. Is it running"):
        knock(clock, monkeypatch, 10, comes=began + 50)
    assert 9 <= clock.now - began <= 10


def test_a_client_that_meets_itself_has_not_found_the_store(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """It can be given the very port that it knocks at."""
    assert knock(clock, monkeypatch, 10, comes=0.0, meets_itself=2).knocks == 3


class Server:
    """What it says to the question how many queues there are."""

    host, port = "h", 7

    def __init__(self, *errors: str) -> None:
        self.errors = list(errors)

    def queue_len(self) -> None:
        if self.errors:
            raise dist.DistNetworkError(self.errors.pop(0))


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp_store, "_FIRST_PAUSE", 0.0)
    monkeypatch.setattr(tcp_store, "fresh_clone", lambda client: client)
    monkeypatch.setattr(tcp_store, "_count_nothing", lambda client: client.queue_len())


@pytest.mark.usefixtures("asked")
def test_a_server_is_refused_when_it_always_hangs_up_on_a_question() -> None:
    """Regression: two connections that something else had cut were taken for an unfit server."""
    client: Any = Server(*["Connection reset by peer"] * 5)
    assert tcp_store._refuse_unfit_server(client) is client
    client.errors = ["Connection reset by peer"] * 6
    with pytest.raises(UnfitStoreError, match="the TCPStore at h:7 was started with use_libuv=False"):
        tcp_store._refuse_unfit_server(client)


@pytest.mark.usefixtures("asked")
def test_a_server_that_hangs_is_not_refused() -> None:
    client: Any = Server(*["Socket Timeout"] * 9)
    assert tcp_store._refuse_unfit_server(client) is client


def failing(*errors: Exception) -> Callable[[], str]:
    left = list(errors)

    def action() -> str:
        if left:
            raise left.pop(0)
        return "connected"

    return action


def test_a_connection_that_is_cut_while_a_store_is_tried_is_made_again() -> None:
    action = failing(dist.DistNetworkError("Connection reset by peer"), ConnectionResetError())
    assert tcp_store._within(time.monotonic() + 60, timedelta(seconds=60), action, "h:7") == "connected"


def test_cuts_without_end_are_named_at_the_deadline() -> None:
    action = failing(*[dist.DistNetworkError("Connection reset by peer")] * 99)
    with pytest.raises(StoreUnreachableError, match=r"h:7 .* Connection reset by peer"):
        tcp_store._within(time.monotonic() + 0.5, timedelta(seconds=0.5), action, "h:7")


def test_another_kind_of_server_is_not_asked_again() -> None:
    action = failing(dist.DistNetworkError("Ping failed, invalid value returned from server"))
    with pytest.raises(StoreUnreachableError, match="does not answer as one: Ping failed"):
        tcp_store._within(time.monotonic() + 60, timedelta(seconds=60), action, "h:7")


# --- clones


def test_a_new_clone_is_one_that_the_server_has_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    store = VirtualStore(Clock())
    assert fresh_clone(store) is store
    assert store.asked("check", "") == 1
    store.breaks = [("check", "")]
    with pytest.raises(dist.DistNetworkError):
        fresh_clone(store)


def test_a_server_that_is_not_there_is_found_out_before_torch_tries_for_long(monkeypatch: pytest.MonkeyPatch) -> None:
    store: Any = VirtualStore(Clock())
    store.host, store.port = "127.0.0.1", 1
    asked = []

    def refused(where: tuple[str, int], timeout: float) -> None:
        asked.append((where, timeout))
        raise ConnectionRefusedError

    monkeypatch.setattr("socket.create_connection", refused)
    with pytest.raises(ConnectionRefusedError):
        tcp_store.TcpStoreKind().clone(store)
    assert asked == [(("127.0.0.1", 1), 2.0)]
    assert store.calls == []
    assert tcp_store.TcpStoreKind().address_of(store) == "127.0.0.1:1"


@pytest.mark.parametrize(("host", "written"), [("::1", "[::1]:7"), ("10.0.0.1", "10.0.0.1:7"), ("h", "h:7")])
def test_the_address_of_a_client_is_written_as_one_would_type_it(host, written):
    client = Mock(host=host, port=7)
    assert tcp_store.TcpStoreKind().address_of(client) == written


def test_what_is_known_of_a_store_without_a_server() -> None:
    store = dist.PrefixStore("a", dist.HashStore())
    assert address(store) == "HashStore"
    assert socket_of(store) is None
    assert not runs_server(store)
    assert not has_native_barrier(store)
    assert not has_native_barrier(dist.HashStore())
    assert fresh_clone(dist.HashStore()) is not None
    assert logging.getLogger("coxless").handlers == [], "the library leaves the log to its user"


# --- where a server listens


def test_a_socket_is_bound_to_the_address_that_was_asked_for() -> None:
    with bind("127.0.0.2", 0) as bound:
        assert bound.getsockname()[0] == "127.0.0.2"


def test_a_port_can_be_bound_again_while_nobody_listens() -> None:
    """A parent keeps the port of its server while that is down."""
    with bind("127.0.0.1", 0) as reserved, bind("127.0.0.1", reserved.getsockname()[1]) as bound:
        assert bound.getsockname() == reserved.getsockname()


def test_a_server_on_all_addresses_is_reached_by_the_loopback_of_its_kind() -> None:
    assert [reachable(host) for host in ("0.0.0.0", "::", "10.0.0.1")] == ["127.0.0.1", "::1", "10.0.0.1"]


def test_a_store_on_a_public_address_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING, logger="coxless"):
        warn_if_open("10.0.0.1")
        assert caplog.text == ""
        warn_if_open("8.8.8.8")
    assert "the store listens on 8.8.8.8, which is no private address" in caplog.text


# --- how it ends


@pytest.fixture
def running() -> Iterator[StoreServer]:
    """A server whose process is any other: only its end is looked at."""
    with StoreServer() as own:
        own._process = subprocess.Popen(["sleep", "100"], stdin=subprocess.PIPE)
        yield own


def test_a_server_that_was_killed_has_ended(running: StoreServer) -> None:
    """Its port is free for the next one."""
    assert running.running
    running.kill()
    assert running._process is not None
    assert running._process.returncode == -signal.SIGKILL
    assert not running.running


def test_a_server_that_was_frozen_is_woken_to_end(running: StoreServer) -> None:
    stopped(running.pid)
    running.stop()
    assert running._process is not None
    assert running._process.returncode == -signal.SIGTERM


def test_a_server_ends_when_its_parent_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[int] = []
    said = [b"x", b"y", b""]
    monkeypatch.setattr(server, "os", SimpleNamespace(read=lambda *_: said.pop(0)))
    monkeypatch.setattr(signal, "pthread_kill", lambda thread, number: told.extend((thread, number)))
    server._stop_when_stdin_ends()
    assert told == [threading.main_thread().ident, signal.SIGTERM]
    assert said == []


def test_the_port_of_a_server_that_is_down_is_kept_and_given_back_at_the_end() -> None:
    own = StoreServer()
    with pytest.raises(OSError, match="in use"), socket.socket() as other:
        other.bind(("127.0.0.1", own.port))
    own.close()
    with socket.socket() as other:
        other.bind(("127.0.0.1", own.port))

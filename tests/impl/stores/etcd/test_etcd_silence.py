"""A connection whose messages vanish, as when a firewall forgets it, is replaced by a new one."""

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import timedelta
from multiprocessing.connection import wait
from typing import cast
from urllib.parse import urlsplit

import pytest

from coxless.stores.etcd import cluster
from coxless.stores.etcd.store import EtcdStore
from tests.conftest import NewRun


@contextmanager
def firewall(port: int | None) -> Iterator[tuple[int, dict[socket.socket, socket.socket]]]:
    """Forwards to a port. Yields its own, and its table of connections: those that are not in it stay open."""
    table: dict[socket.socket, socket.socket] = {}
    over = threading.Event()

    def forward() -> None:
        while not over.is_set():
            for ready in cast(list[socket.socket], wait([listener, *table], 0.05)):
                if ready is listener:
                    client = stack.enter_context(listener.accept()[0])
                    server = stack.enter_context(socket.create_connection(("127.0.0.1", port or 0)))
                    table.update({client: server, server: client})
                elif other := table.get(ready):
                    with suppress(ConnectionError):  # the test has closed its store
                        other.sendall(ready.recv(65536))

    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        thread = threading.Thread(target=forward)
        thread.start()
        try:
            yield listener.getsockname()[1], table
        finally:
            over.set()
            thread.join()


@pytest.mark.slow
def test_a_write_on_a_forgotten_connection_counts_once(new_run: NewRun, monkeypatch: pytest.MonkeyPatch) -> None:
    sooner = [(name, min(value, 1000)) for name, value in cluster._CHANNEL_OPTIONS]  # than 20 s
    sooner.append(("grpc.http2.bdp_probe", 0))  # these pings follow data, and one of them may be lost by luck
    monkeypatch.setattr(cluster, "_CHANNEL_OPTIONS", sooner)
    address = urlsplit(new_run())
    with (
        firewall(address.port) as (port, table),
        closing(EtcdStore(f"etcd://127.0.0.1:{port}{address.path}", timedelta(seconds=30))) as store,
    ):
        assert store.add("count", 1) == 1
        table.clear()
        assert store.add("count", 1) == 2

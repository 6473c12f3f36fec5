"""A guard's slack lengthens the wait for a slow server, and no other."""

from datetime import timedelta

import pytest
from torch.distributed import TCPStore

from coxless.errors import StoreUnreachableError
from coxless.stores.guards import Guard
from coxless.stores.tcp_store import connect_guarded


def test_a_server_that_ends_during_a_connect_is_not_awaited_as_a_slow_one():
    servers = [TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)]
    address = f"127.0.0.1:{servers[0].port}"

    def end_the_server(client):
        servers.clear()
        client.add("key", 1)

    with pytest.raises(StoreUnreachableError, match=rf"no store at {address} within 0\.3 s: connection refused"):
        connect_guarded(address, timedelta(seconds=0.3), Guard(end_the_server, lambda: 20.0), only_reads=True)

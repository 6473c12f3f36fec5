"""Stores for the tests of the library."""

from typing import Any

import pytest
import torch

import coxless
from coxless.stores.listening import bind, listen
from coxless.stores.server import StoreServer


@pytest.fixture
def address(server: StoreServer) -> str:
    """The address of the server, which is empty."""
    store = coxless.connect(server.address)
    for key in store.list_keys():
        store.delete_key(key)
    return server.address


@pytest.fixture
def loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)


@pytest.fixture
def store() -> Any:
    return listen(bind("127.0.0.1", 0), "127.0.0.1")

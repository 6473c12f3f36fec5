"""Fixtures that several tests of the runtime share."""

from collections.abc import Iterator

import pytest

from coxless.stores.server import StoreServer, start_server
from tests.impl.simulated import Site, simulated_site


@pytest.fixture
def own_server() -> Iterator[StoreServer]:
    """A server for one test, which may stop or kill it."""
    with start_server() as running:
        yield running


@pytest.fixture
def site() -> Iterator[Site]:
    with simulated_site() as site:
        yield site

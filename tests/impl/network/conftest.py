from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.impl.launcher.cluster.hosts import Cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Cluster]:
    """Three hosts and one for the store, with IPv4, or with only IPv6 if a test's parameter says so."""
    with Cluster(tmp_path, ipv6=getattr(request, "param", "") == "IPv6") as made:
        made.fix_neighbours()
        yield made

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.impl.launcher.cluster.hosts import Cluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three hosts, and one for the store."""
    with Cluster(tmp_path) as made:
        yield made

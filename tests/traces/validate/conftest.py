"""Recordings of real crews, made as the benchmark makes them."""

import sys

import pytest

from tests.forked import Forked


def crowd(folder, **plan):
    """Forked ranks that fail votes, are killed and rejoin."""
    code = f"from pathlib import Path; from bench.recorded import *; record(Plan(**{plan!r}), Path({str(folder)!r}))"
    assert Forked([sys.executable, "-c", code]).wait(300) == 0
    return folder


@pytest.fixture(scope="session")
def sixteen(tmp_path_factory):
    return crowd(tmp_path_factory.mktemp("sixteen"), seed=3, ranks=16, iterations=8, kills=1)

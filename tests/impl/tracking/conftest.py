"""On a torch that `coxless.elastic` refuses, the tests of this folder are skipped."""

import gc

import pytest

from tests.tiers.older_torch.marks import needs_elastic


def pytest_itemcollected(item):
    item.add_marker(needs_elastic)


@pytest.fixture(autouse=True, scope="module")
def _frozen_heap():
    """Each entry searches the heap, which here holds all that earlier tests have imported."""
    gc.collect()
    gc.freeze()
